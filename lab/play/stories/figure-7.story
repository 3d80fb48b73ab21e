title Figure 7: logs that differ
members 7
timers manual

# The history that leads to the figure. Member 1 is its leader, and 2 to 7 are (a) to (f).
timeout 1
until 1 leader
write
write
wait 90
kill 1
wait 20
restart 1
wait 20

timeout 7
until 7 leader
isolate 7
write 7
write 7
wait 10
kill 7
restart 7
heal
wait 20
timeout 7
until 7 leader
isolate 7
write 7
write 7
write 7
write 7
wait 10
power-off 7
heal

timeout 6
until 6 leader
wait 45
power-off 3
write 6
wait 45
isolate 6
write 6
write 6
wait 10
power-off 6
heal
wait 160

timeout 2
until 2 leader
write 2
wait 70
kill 2
wait 20
restart 2
wait 20

timeout 4
until 4 leader
write 4
wait 70
power-off 2
write 4
wait 20
isolate 4
write 4
wait 10
kill 4
restart 4
restart 2
restart 3
heal
wait 160

timeout 5
until 5 leader
isolate 5
write 5
wait 20
kill 5
restart 5
restart 6
restart 7
heal
wait 20

expect 1 log 1 1 1 4 4 5 5 6 6 6
expect 2 log 1 1 1 4 4 5 5 6 6
expect 3 log 1 1 1 4
expect 4 log 1 1 1 4 4 5 5 6 6 6 6
expect 5 log 1 1 1 4 4 5 5 6 6 6 7 7
expect 6 log 1 1 1 4 4 4 4
expect 7 log 1 1 1 2 2 2 3 3 3 3 3
say These are the logs of figure 7, the result of seven terms with crashes. Go back in time to see
  how they came about. Some lack entries, some have extra ones, and some both. Member 1 campaigns.
timeout 1
until 1 leader
wait 4
expect said 5 refuses to vote for 1: its log ends in term 7, the candidate's in term 6
expect said 4 refuses to vote for 1: both logs end in term 6
expect said 7 votes for 1
say Members 4 and 5 have refused, because their logs are more up to date. The log of 7 had one
  entry more than that of 1, but ends in an older term, so 7 has agreed (§5.4.1). Now 1 has appended
  its no-op, and sends it.
wait 12
expect said 4 drops entry 11
expect said 5 drops entries 11 to 12
expect said 7 rejects entries from 1
say The no-op follows entry 10 of term 6. Members 4 and 5 hold that entry, so they replace what
  comes after it. The other four reject the request, and hint where the logs may agree.
until said 7 drops entries 4 to 11
wait 60
expect 2 log 1 1 1 4 4 5 5 6 6 6 8
expect 3 log 1 1 1 4 4 5 5 6 6 6 8
expect 6 log 1 1 1 4 4 5 5 6 6 6 8
expect 7 log 1 1 1 4 4 5 5 6 6 6 8
expect 1 commit 11
say One more round trip, and all logs equal the leader's. The leader has changed nothing in its own
  log, and none of the dropped entries had been committed.
