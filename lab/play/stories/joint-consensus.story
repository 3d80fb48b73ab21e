title Joint consensus
members 3
timers manual
timeout 1
until 1 commit 1
write
wait 60

say The voters are 1, 2 and 3. An operator asks for 1, 4 and 5. If members switched directly, 2 and
  3 could elect one leader, and 4 and 5 another. So Raft takes a step in between (§6).
voters 1 4 5
wait 1
say Members 4 and 5 begin as learners: they receive the log, but do not count. A configuration is an
  entry of the log, drawn as a circle.
until said It is joint
cut 1 2
cut 1 3
say The learners have caught up, and 1 has appended the joint configuration. Each decision now needs
  a majority of the old voters and one of the new. Just now, the links from 1 to 2 and 3 fail.
wait 50
expect 4 durable 4
expect 5 durable 4
expect 1 commit 3
say Entry 4 is on three disks of five, and is not committed. Of the old voters, only 1 holds it. One
  link is repaired.
connect 1 2
until said alone, since the joint one is committed
expect said a majority of both {1 2 3} and {1 4 5}
say With 2, both majorities hold entry 4. The old voters can no longer decide alone, so 1 appends
  the new configuration.
heal
until 1 commit 5
wait 80
write
wait 60
expect 2 voters 1 4 5
expect 3 voters 1 4 5
expect 4 voters 1 4 5
expect 4 commit 6
say The change is complete. Members 2 and 3 have learned of their removal, and will soon stop by
  themselves. At no instant could two separate majorities have decided.
