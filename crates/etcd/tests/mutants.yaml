# Mutants of the etcd front. `lab/mutants/src/mutant.rs` describes the form.
finders: [store world]
mutants:

- name: reads_are_not_judged
  bug: Reads need no permission
  edits:
  - file: crates/etcd/src/auth/mod.rs
    before: guard.permit(&auth_info, access)?;
    after: ""
