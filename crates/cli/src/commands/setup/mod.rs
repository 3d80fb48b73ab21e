//! `setup`: writes the files of a production cluster (`docs/adr/057-setup.md`).
//!
//! The file `admin/cluster.json` holds a [`Plan`], and all other files follow from that. Each
//! subcommand changes the plan, saves it, and writes what differs. So running any of them again
//! finishes an interrupted one.
//!
//! Invariants:
//! 1. No key, secret or password is replaced, or drawn again once the plan exists.
//! 2. A file that the operator may edit is written only if it is missing.

mod files;
mod plan;
mod tree;

use std::collections::BTreeSet;
use std::io::Write;

use jangada_ops::health::{HEALTH_PATH, Health};
use serde_json::json;

use crate::arguments::{self, CaStep, Format, Setup, SetupCommand};
use crate::client::Client;
use crate::failure::Failure;
use crate::output;
use plan::Plan;
use tree::{Certificates, MEMBER_CERTIFICATES, Tree};

pub(crate) fn run(options: &arguments::Client, setup: &Setup) -> Result<(), Failure> {
    let mut tree = Tree::open(&setup.dir)?;
    let describes_cluster =
        !setup.members.is_empty() || setup.backup_url.is_some() || setup.state_dir.is_some();
    let (plan, next) = match (tree.plan()?, &setup.command) {
        (_, Some(_)) if describes_cluster => {
            return Err(Failure::Usage(
                "a subcommand of setup takes only its own arguments".to_owned(),
            ));
        }
        (Some(mut plan), Some(command)) => {
            let next = change(&mut plan, command, &mut tree, options)?;
            (plan, next)
        }
        (Some(plan), None) => {
            plan.check_matches(setup)?;
            (plan, "Copy the changed files to their hosts.".to_owned())
        }
        (None, Some(_)) => {
            let problem = format!(
                "{} does not exist; name the --dir of 'jangada setup'",
                tree.plan_path().display()
            );
            return Err(Failure::Usage(problem));
        }
        (None, None) => {
            let plan = Plan::new(setup)?;
            tree.begin(&plan)?;
            let next = first_steps(&plan, &tree);
            (plan, next)
        }
    };

    let renews = matches!(setup.command, Some(SetupCommand::Renew));
    tree.write(&plan, if renews { Certificates::Renew } else { Certificates::Keep })?;
    print(options, &tree, &next)
}

/// Changes the plan, and returns what the operator does next.
fn change(
    plan: &mut Plan,
    command: &SetupCommand,
    tree: &mut Tree,
    options: &arguments::Client,
) -> Result<String, Failure> {
    let copy = "Copy the changed files to all members, clients and Prometheus";
    Ok(match command {
        SetupCommand::AddMember { members } => {
            tree.check_unused(
                members
                    .iter()
                    .map(|(name, _)| name)
                    .filter(|name| !plan.members.contains_key(*name)),
            )?;
            plan.add_members(members)?;
            "Copy the changed files to all hosts, and start the new servers.".to_owned()
        }
        SetupCommand::AddClient { name } => {
            plan.clients.insert(name.clone());
            format!(
                "It acts as the user {name}. 'jangada setup add-client --help' shows how to give it rights."
            )
        }
        SetupCommand::Renew => format!("{copy}."),
        SetupCommand::ReplaceCa { step } => {
            let authorities = plan.authorities.after(*step)?;
            if authorities != plan.authorities {
                // An interrupted step has not reached the members, whatever their directories say.
                tree.write(plan, Certificates::Keep)?;
                check_deployed(plan, tree, options)?;
                tree.create_authorities(authorities.newest())?;
                plan.authorities = authorities;
            }
            match step {
                CaStep::Trust => format!("{copy}.\nThen run 'jangada setup replace-ca issue'."),
                CaStep::Issue => format!("{copy}.\nThen run 'jangada setup replace-ca finish'."),
                CaStep::Finish => format!("{copy}."),
            }
        }
    })
}

/// Fails unless every member has the certificates of its directory.
fn check_deployed(plan: &Plan, tree: &Tree, options: &arguments::Client) -> Result<(), Failure> {
    let mut options = arguments::Client::of(Vec::new(), options.timeout);
    options.admin_dir = Some(tree.admin());
    options.read_admin_dir()?;
    let client = Client::new(&options);

    let mut problems = Vec::new();
    for (name, endpoint) in plan.members.keys().zip(plan.endpoints()) {
        let health = match Client::block_on(client.summary::<Health>(&endpoint, HEALTH_PATH)) {
            Ok(health) => health,
            Err(problem) => {
                problems.push(format!("{name} does not answer ({problem})"));
                continue;
            }
        };
        for (flag, file) in MEMBER_CERTIFICATES {
            let used = health.certificates.get(flag).into_iter().flatten();
            let used: BTreeSet<String> = used.map(|one| one.serial.clone()).collect();
            if used != tree.serials(name, file)? {
                problems.push(format!("{name} has another {file}"));
            }
        }
    }
    if problems.is_empty() {
        return Ok(());
    }
    Err(Failure::Failed(format!(
        "not all members use the files of the last step: {}; copy each member's directory to its \
         host, and try again",
        problems.join(", ")
    )))
}

fn first_steps(plan: &Plan, tree: &Tree) -> String {
    let (admin, first) = (tree.admin(), plan.members.keys().next().expect("a plan has a member"));
    let mut steps = format!(
        "Keep {admin} safe: it has the authorities' keys, and the key of the backups.\n\
         Copy each member's directory to its host, and run there:\n  \
         jangada server --config-file {first}/jangada.yaml\n\
         Then, once:\n  \
         jangada init --admin-dir {admin}",
        admin = admin.display(),
    );
    if !cfg!(all(feature = "age", feature = "cloud")) {
        steps +=
            "\nThe servers need a release, or a build with '--features age,cloud'. This is none.";
    }
    steps
}

fn print(options: &arguments::Client, tree: &Tree, next: &str) -> Result<(), Failure> {
    let changed: Vec<String> =
        tree.changed().iter().map(|path| path.display().to_string()).collect();
    if options.output == Some(Format::Json) {
        return Ok(output::print_json(&json!({"changed": changed}))?);
    }
    if changed.is_empty() {
        return Ok(writeln!(output::stdout(), "Nothing has changed.")?);
    }

    let mut out = output::stdout();
    for files in tree.changed().chunk_by(|a, b| a.parent() == b.parent()) {
        let folder = files[0].parent().expect("a file is in a directory").display();
        match files {
            [file] => writeln!(out, "wrote {}", file.display())?,
            files => writeln!(out, "wrote {} files in {folder}", files.len())?,
        }
    }
    Ok(writeln!(out, "\n{next}")?)
}
