# Known bugs of the API. `lab/mutants/src/mutant.rs` describes the form.
finders: [store world]
mutants:

- name: reads_are_not_judged
  bug: Reads need no permission
  edits:
  - file: crates/api/src/auth/mod.rs
    before: guard.permit(&auth_info, access)?;
    after: ""
