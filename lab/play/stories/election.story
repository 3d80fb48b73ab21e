title An election
members 3
seed 22

say Three members have just started, all as followers. Each waits for a leader until its election
  timer fires. The ring around a member shows the time left, which is random.
until said asks for pre-votes
say One timer has fired. This member does not start a term yet. It first asks the others whether
  they would vote for it: the pre-vote.
until said starts term 1
say A majority would. The member starts term 1, writes its own vote to disk, and requests the votes
  of the others. They too write their votes to disk before they respond.
until said becomes leader of term 1
say Two votes of three make a leader. It appends an empty entry, the no-op, and sends it to its
  followers. An entry is committed once it is on the disks of a majority.
until said commits entry 1:
wait 30
say All three logs hold the committed entry. Now a client writes. Watch entry 2: dashed while it is
  in memory, outlined once it is on disk, and filled once it is committed.
write
until said commits entry 2:
wait 90
expect 1 commit 2
expect 2 commit 2
expect 3 commit 2
say That is all there is to Raft on a good day. Heartbeats keep resetting the followers' timers. Now
  select the leader and kill it.
