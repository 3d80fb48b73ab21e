# Mutants of balancers and of the port. `lab/mutants/src/mutant.rs` describes the form.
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

- name: forwarded_requests_get_the_role_of_the_host
  bug: A host gives a forwarded request the role of the forwarding host, not that of its client
  find: "cargo test --workspace --lib api_tests::roles::"
  prints: no_way_leads_to_a_call_of_a_higher_role ... FAILED
  edits:
  - file: crates/shards/src/net/front.rs
    before: role_of(client.transport, name.as_deref())
    after: role_of(client.transport, client.common_name.as_deref())
