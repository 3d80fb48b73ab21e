# Mutants of the store. `lab/mutants/src/mutant.rs` describes the form.
finders: [store world]
mutants:

- name: new_leader_takes_leases_for_over
  bug: A new leader lets leases expire before their time
  seen: etcd, classic
  edits:
  - file: crates/store/src/lease/lessor.rs
    before: leading.set_deadline(now_us, lease.uid.id, lease.remaining, self.election_timeout_us);
    after: leading.set_deadline(now_us, lease.uid.id, 0, self.election_timeout_us);

- name: ending_lease_is_renewed
  bug: A lease is renewed while its expiry is in flight
  seen: etcd, classic
  # The renewal's read round must overtake the expiry's entry, which takes a slow disk.
  finders: [store world with slow syncs]
  prints: leases never end early is violated
  slow: true
  edits:
  - file: crates/store/src/lease/lessor.rs
    before: if counted.ending {
    after: if false {
