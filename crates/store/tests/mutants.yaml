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

- name: handover_shortens_a_renewed_lease
  bug: A new leader shortens a lease that it has renewed itself
  find: cargo test --workspace --lib a_handover_shortens_only
  prints: a_handover_shortens_only
  edits:
  - file: crates/store/src/lease/lessor.rs
    before: "counted.is_inherited = false;"
    after: "counted.is_inherited = true;"

- name: handover_skips_a_leader
  bug: A leader accepts the remainders of leases from before its predecessor
  find: cargo test --workspace --lib a_handover_shortens_only
  prints: a_handover_shortens_only
  edits:
  - file: crates/ops/src/handover.rs
    before: ".checked_add(1) != Some(term)"
    after: ">= term"
