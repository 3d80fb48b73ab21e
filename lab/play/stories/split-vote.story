title A split vote
members 5
seed 3
timers manual
power-off 5

say Member 5 is down, and there is no leader. A candidate needs three of the four votes that are
  left. By bad luck, the timers of 1 and 3 fire at the same instant.
cut 1 4
cut 3 2
timeout 1
timeout 3
until said starts term 1
wait 4
expect 1 candidate
expect 3 candidate
say Both have passed the pre-vote, which promises nothing. Both are candidates in term 1. Because of
  two broken links, 2 hears only from 1, and 4 only from 3.
wait 45
expect said 2 votes for 1
expect said 4 votes for 3
expect said 1 refuses to vote for 3: it has voted for itself
say Two votes each. A member votes once in a term, so term 1 will never have a leader. That is safe,
  but a waste of time. The links are repaired, and the timers run again.
heal
timers random
until said asks for pre-votes
say Each timeout is drawn at random (§5.2). One member is almost always well ahead of the others.
until said becomes leader of term 2
wait 70
say It has won term 2, and the others follow it. Random timeouts are all that Raft needs to resolve
  a split vote.
