title A stale read
members 3
timers manual
timeout 1
until 1 commit 1
write
wait 60

say In this build, a leader serves reads without asking whether it still leads. Member 1 leads, and
  entry 2 is the newest write. Now its process stands still, as in a long garbage collection.
pause 1
isolate 1
wait 170
timeout 2
until 2 leader
write 2
until 2 commit 4
wait 20
say Member 2 leads term 2, and has committed a newer write as entry 4. Its client has the response.
  Member 1 continues, knows nothing of all that, and receives a read.
resume 1
read 1
expect said 1 serves reads at index 2
expect said The specification rejects this step
say The read misses a write that was complete before the read began, so it is not linearizable. The
  shipped code first waits for a majority to answer a round of heartbeats (§8).
