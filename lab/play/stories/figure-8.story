title Figure 8: a majority is not enough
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

say (a) Member 1 leads term 2. Its entry 2 has reached only member 2. Now 1 crashes, and 5
  campaigns.
kill 1
heal
wait 20
timeout 5
until 5 leader
isolate 5
wait 10
expect 5 log 1 3
say (b) Member 5 has won term 3 with the votes of 3 and 4. It has appended a different entry 2, but
  crashes before any other member receives it. Member 1 returns.
kill 5
heal
restart 1
wait 20
timeout 1
wait 30
timeout 1
until 1 leader
cut 1 4
until 3 durable 2
until said does not commit entry 2
cut 1 3
expect 3 log 1 2
expect 1 commit 1
say (c) Member 1 leads term 4, and has copied its old entry 2 to member 3. The entry is now on a
  majority, and yet 1 does not commit it. The next step shows why.
kill 1
wait 130
heal
restart 5
wait 20
timeout 5
wait 30
timeout 5
until 5 leader
say (d) Member 1 has crashed again, and 5 has won term 5. Its log ends in term 3, and those of 3 and
  4 end in older terms. So their votes were correct.
until said 3 drops entry 2
wait 90
expect 2 log 1 3 5
expect 3 log 1 3 5
say Entry 2 of term 2 was on a majority, and is overwritten. This is why a leader counts only
  entries of its own term (§5.4.2). For (e), go back to (c), restore the links, and let 1 commit
  entry 3: then 5 cannot win.
