title A member loses its disk
members 3
timers manual
timeout 1
until 1 commit 1
wait 30
cut 1 3
write
wait 60
expect 1 commit 2
expect 3 log 1

say Entry 2 is committed on members 1 and 2. Member 3 has missed it. Now the disk of 2 destroys its
  log, and 1 crashes. The paper assumes that the first never happens.
lose-log 2
kill 1
wait 15
restart 2
heal
wait 15
say The only copy of entry 2 is on a member that is down. If 2 voted for 3, a leader without that
  entry would overwrite it. Member 3 tries.
timeout 3
wait 35
expect said 2 would not vote for 3: it is recovering
say Member 2 knows that it has lost entries, so it is recovering: it neither votes nor counts. The
  cluster waits rather than lose a write. Member 1 returns.
restart 1
wait 20
timeout 1
until 1 leader
until said 2 has recovered
expect 2 log 1 1 2 2
say Member 2 holds everything again, and votes from now on. It has waited until the others
  committed a new no-op without it. Next, its whole disk is gone.
wait 30
power-off 2
wait 20
say A member on an empty disk does not know that it has forgotten anything. It must never return
  under its old ID. The operator replaces it by a new member, 4.
voters 1 3 4
until 4 voters 1 3 4
wait 50
expect 4 commit 7
say Member 4 has caught up as a learner, and taken the place of 2 through a joint configuration.
