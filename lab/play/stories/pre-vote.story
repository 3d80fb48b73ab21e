title Pre-vote in a one-way partition
members 3
timers manual
timeout 1
until 1 commit 1
wait 30
timers random

say Member 1 leads term 1. Now one direction of one link fails: 3 no longer hears from 1, but can
  still reach both of the others.
cut 1 3
until said 3 times out
say The timer of 3 has fired. In plain Raft it would now start term 2, and its vote request would
  depose a leader that works. Here it first asks for pre-votes (thesis §9.6).
wait 30
expect said 2 would not vote for 3: it has recently heard from its leader 1
expect said 1 would not vote for 3: it is the leader
say Both refuse, because they have a live leader. Member 3 stays in term 1, and the cluster keeps
  serving clients.
write 1
until said 3 times out
wait 30
expect 1 commit 2
expect 3 term 1
say The write is committed, and 3 has tried again in vain. It can do so for ever without harm. Now
  the link is repaired.
heal
until 3 commit 2
wait 20
expect 1 leader
expect 3 term 1
say Member 3 follows 1 again, and has caught up. The term is still 1: there was no election.
