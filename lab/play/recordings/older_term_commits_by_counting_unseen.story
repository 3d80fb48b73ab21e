title Figure 8, with the bug
members 5
timers manual
batch 1
timeout 1
until 1 commit 1
wait 30
kill 1
wait 20
restart 1
wait 20
timeout 1
until 1 leader
cut 1 3
cut 1 4
cut 1 5
wait 45
expect 2 log 1 2
expect 3 log 1
kill 1
heal
wait 20
timeout 5
until 5 leader
isolate 5
wait 10
expect 5 log 1 3
kill 5
heal
restart 1
wait 20

say In this build, a leader commits any entry that a majority holds. The logs are those of figure 8:
  entry 2 is of term 2 on members 1 and 2, and of term 3 on member 5. Member 1 campaigns.
timeout 1
wait 30
timeout 1
until 1 leader
cut 1 4
until 1 commit 2
cut 1 3
say Member 1 leads term 4, and has copied its old entry 2 to member 3. It counts three copies and
  commits. The specification objects at once, but the run goes on. Member 1 crashes, and 5 returns.
kill 1
wait 130
heal
restart 5
wait 20
timeout 5
wait 30
timeout 5
until 5 leader
expect said leader completeness
say Member 5 has won a correct election, without the committed entry. Leader Completeness is broken.
until said state machine safety
expect said 2 stops: 2 holds committed entries
expect 5 commit 2
say Members 1 and 5 have committed different entries at index 2, so their state machines differ for
  ever. Member 2 was asked to drop a committed entry, and has stopped instead.
