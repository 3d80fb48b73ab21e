title Two leaders in one term
members 3
timers manual
slow-disk 2
cut 1 3
cut 3 1

say In this build, a member sends its vote without waiting for its disk. Member 2 has a slow disk,
  and 1 and 3 cannot reach each other. Member 1 campaigns.
timeout 1
until 1 leader
expect said 2 responds before its vote is on disk
say Member 1 leads term 1 with the vote of 2. That vote is still only in memory. Now 2 loses power,
  and restarts.
power-off 2
cut 1 2
fast-disk 2
wait 15
restart 2
wait 15
expect 2 term 0
say Member 2 has forgotten the term and its vote. Member 3 campaigns, also for term 1.
timeout 3
until 3 leader
wait 8
expect 1 leader
expect said election safety
say Two leaders in term 1, because 2 forgot its vote for 1 and voted again. Election Safety is
  broken: each may now put a different command at the same index and term.
