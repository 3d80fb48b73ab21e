title A deposed leader
members 5
timers manual
timeout 1
until 1 commit 1
write
wait 60

say Member 1 leads term 1, and two entries are committed. Now a partition separates 1 and 2 from the
  other three. Clients of 1 keep writing.
isolate 1 2
write 1
wait 15
write 1
wait 15
write 1
wait 40
expect 2 log 1 1 1 1 1
expect 1 commit 2
say Entries 3 to 5 are on two disks of five. That is no majority, so 1 commits none of them, and its
  clients receive no response. On the other side, the timers run out.
wait 85
timeout 4
until 4 leader
write 4
until 4 commit 4
wait 20
say Member 4 leads term 2, and has committed other entries at the indexes 3 and 4. The two sides now
  disagree. Member 1 has stepped down, since no majority responded to it. The partition heals.
expect 1 follower
expect 1 log 1 1 1 1 1
heal
until said drops entries 3 to 5
wait 50
expect 1 log 1 1 2 2
expect 2 log 1 1 2 2
say The leader's log wins (§5.3). Members 1 and 2 have dropped their three entries and taken those
  of term 2. No client was ever promised that the dropped entries would stay.
