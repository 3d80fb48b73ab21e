# Known bugs of balancers. `lab/mutants/src/mutant.rs` describes the form.
mutants:

- name: balancer_overshoots
  bug: The balancer moves a load that is larger than the gap, and later moves it back
  seen: "CockroachDB #104292, PR 72296"
  find: "cargo test --workspace --lib balancer::"
  prints: a_range_does_not_move_back_and_forth_when_its_load_wobbles ... FAILED
  edits:
  - file: crates/shards/src/balancer.rs
    before: low + moved + margin < high
    after: low < high
  - file: crates/shards/src/balancer.rs
    before: moved * (high - low - moved)
    after: moved
