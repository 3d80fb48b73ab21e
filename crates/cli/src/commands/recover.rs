//! `recover`: guides the loss of a quorum.
//!
//! There are two ways to continue: the best survivor goes on alone, or the backups are restored.
//! The command shows what each loses, and carries out the better one once the operator has named
//! the members that are lost.

use std::ffi::OsString;
use std::io::Write;
use std::path::{Path, PathBuf};

use jangada_ops::backup::{BackupError, Catalog, Comparison, Key, Location, Repository};
use jangada_ops::timestamp;
use jangada_server::config::Invocation;
use jangada_server::{FormerMember, RunError, StoppedMember};

use crate::arguments::{self, Recover};
use crate::client::Client;
use crate::failure::Failure;
use crate::output;

/// A stopped member, with the path by which the operator has named it.
struct Examined {
    path: PathBuf,
    member: StoppedMember,
}

/// What is known of the backups.
enum Backups {
    /// The cluster has taken none, and none were named.
    None,
    Unreadable(String),
    Read(Box<Repository>, Comparison),
}

pub(crate) fn run(options: &arguments::Client, recover: &Recover) -> Result<(), Failure> {
    let mut survivors = examine(recover)?;
    let Some(best) = survivors.pop() else { return compare_servers(options, recover) };
    if best.member.last().is_restored() {
        return refuse("this member has just been restored; start its server with its usual flags");
    }
    let backups = look_at_backups(recover, &best.member);

    let is_examined = |id| survivors.iter().chain([&best]).any(|it| it.member.own().id == id);
    let (examined, lost): (Vec<_>, Vec<_>) =
        best.member.members().into_iter().partition(|member| is_examined(member.id));
    print_findings(&best, &survivors, &lost, &backups)?;

    let restores = match &backups {
        Backups::Read(repository, Comparison { newer: Some(_), .. }) if !recover.ignore_backups => {
            Some(&**repository)
        }
        _ => None,
    };
    let voters = |members: &[FormerMember]| members.iter().filter(|it| it.is_voter).count();
    if voters(&examined) > voters(&lost) && restores.is_none() {
        return refuse("these members are a majority; start their servers, and nothing is lost");
    }
    if let Backups::Unreadable(problem) = &backups
        && !recover.ignore_backups
    {
        return refuse(&format!(
            "the backups may be newer, but cannot be read ({problem}); name them with --backup-url \
             and --backup-key-file, or give them up with --ignore-backups"
        ));
    }
    if let Some((member, url)) =
        lost.iter().find_map(|it| Some((it, best.member.answering_url(it)?)))
    {
        return refuse(&format!(
            "{} answers at {url}; if it has its data, start the survivor's server again; otherwise \
             stop it",
            member.name
        ));
    }

    let name = best.member.own().name;
    let choice = match restores {
        Some(_) => format!("restore the backups as {name}"),
        None => format!("continue with {name} alone"),
    };
    let Some(named) = &recover.lost else {
        let lost: Vec<_> = lost.iter().map(|member| member.name.as_str()).collect();
        return Ok(writeln!(
            output::stdout(),
            "\nNothing has changed. If a majority can return with their data, start them. If \
             another member survives, compare its last entry first: the higher term wins, then the \
             higher index. To {choice}, repeat this command with --lost={}",
            lost.join(",")
        )?);
    };
    check_named(named, &lost)?;

    let others =
        examined.into_iter().chain(lost).filter(|member| member.id != best.member.own().id);
    let others: Vec<_> = others.collect();
    carry_out(best, restores, &backups)?;
    print_next_steps(&name, &others)
}

fn refuse(reason: &str) -> Result<(), Failure> {
    Err(Failure::Failed(format!("nothing has changed: {reason}")))
}

/// Opens the data directories. The one with the newest log comes last.
fn examine(recover: &Recover) -> Result<Vec<Examined>, Failure> {
    if !recover.wal_dir.is_empty() && recover.wal_dir.len() != recover.data_dir.len() {
        return Err(Failure::Usage("give one --wal-dir for each --data-dir".to_owned()));
    }
    let mut survivors = Vec::new();
    for (number, path) in recover.data_dir.iter().enumerate() {
        let member = open(path, recover.wal_dir.get(number))?;
        survivors.push(Examined { path: path.clone(), member });
    }
    let cluster = |examined: &Examined| examined.member.survivor().cluster;
    if survivors.iter().any(|other| cluster(other) != cluster(&survivors[0])) {
        return Err(Failure::Failed("these directories belong to different clusters".to_owned()));
    }
    survivors.sort_by_key(|examined| (examined.member.last().term, examined.member.last().index));
    Ok(survivors)
}

fn open(data_dir: &Path, wal_dir: Option<&PathBuf>) -> Result<StoppedMember, Failure> {
    let mut words = vec![OsString::from("--data-dir"), data_dir.into()];
    words.extend(wal_dir.into_iter().flat_map(|path| ["--wal-dir".into(), path.into()]));
    let Invocation::Serve(config) = Invocation::parse(words, [])? else {
        unreachable!("none of these flags asks for a text")
    };
    StoppedMember::open(&config).map_err(failed)
}

#[expect(clippy::needless_pass_by_value, reason = "it is passed to `map_err`")]
fn failed(error: RunError) -> Failure {
    Failure::Failed(error.to_string())
}

fn repository(url: &str, recover: &Recover) -> Result<Repository, BackupError> {
    let key = recover.key.backup_key_file.as_deref().map(Key::read).transpose()?;
    Repository::open(&Location::of_directory(url)?, key)
}

fn look_at_backups(recover: &Recover, member: &StoppedMember) -> Backups {
    let url = recover.backup_url.as_ref().unwrap_or(&member.survivor().lineage.url);
    if url.is_empty() {
        return Backups::None;
    }
    let read = repository(url, recover).and_then(|repository| {
        let comparison = member.survivor().compare(&repository)?;
        if comparison.lacks_known {
            return Ok(Backups::Unreadable(member.survivor().backups_elsewhere()));
        }
        Ok(Backups::Read(Box::new(repository), comparison))
    });
    read.unwrap_or_else(|error| Backups::Unreadable(error.to_string()))
}

/// Prints what there is, and what each choice loses.
fn print_findings(
    best: &Examined,
    others: &[Examined],
    lost: &[FormerMember],
    backups: &Backups,
) -> Result<(), Failure> {
    let mut out = output::stdout();
    let time = |examined: &Examined| {
        let mut text = String::new();
        timestamp::append_ms(&mut text, examined.member.survivor().time_ms);
        text
    };
    for examined in [best].into_iter().chain(others.iter().rev()) {
        let (name, last) = (examined.member.own().name, examined.member.last());
        let (path, time) = (examined.path.display(), time(examined));
        writeln!(
            out,
            "{name} in {path}: last entry of {time}, term {}, index {}",
            last.term.0, last.index.0
        )?;
    }
    for member in lost {
        writeln!(out, "{} at {}: not examined", member.name, member.peer_urls.join(","))?;
    }

    let name = best.member.own().name;
    let alone = format!("Continuing with {name} loses what was written after {}", time(best));
    match backups {
        Backups::None => {
            writeln!(out, "Backups: none known; name them with --backup-url\n\n{alone}.")?
        }
        Backups::Unreadable(_) => writeln!(out, "Backups: cannot be read\n\n{alone}.")?,
        Backups::Read(repository, comparison) => {
            write!(out, "Backups in {}: ", repository.location())?;
            match (comparison.newer, comparison.newest) {
                (Some(newer), _) => writeln!(
                    out,
                    "up to {}\n\nThe backups are newer than {name}.\n{alone}, including writes \
                     that the backups have.\nRestoring the backups loses what was written after \
                     the last one.",
                    newer.moment()
                )?,
                (None, Some(newest)) => writeln!(
                    out,
                    "up to {}\n\n{name} has all that the backups have.\n{alone}.\nRestoring the \
                     backups also loses what {name} has received after the last one.",
                    newest.moment()
                )?,
                (None, None) => writeln!(out, "none of this cluster\n\n{alone}.")?,
            }
        }
    }
    Ok(())
}

/// Fails unless `named` are exactly the `lost` members, by name or by ID.
fn check_named(named: &[String], lost: &[FormerMember]) -> Result<(), Failure> {
    let means = |word: &String, member: &FormerMember| {
        *word == member.name || u64::from_str_radix(word, 16) == Ok(member.id)
    };
    let is_lost = |word: &&String| word.is_empty() || lost.iter().any(|it| means(word, it));
    if let Some(word) = named.iter().find(|word| !is_lost(word)) {
        return refuse(&format!("--lost names '{word}', which is a survivor, or no member"));
    }
    match lost.iter().find(|member| !named.iter().any(|word| means(word, member))) {
        Some(member) => refuse(&format!("--lost must also name {}", member.name)),
        None => Ok(()),
    }
}

fn carry_out(
    best: Examined,
    restores: Option<&Repository>,
    backups: &Backups,
) -> Result<(), Failure> {
    let Examined { path, member } = best;
    let Some(repository) = restores else {
        let revision_max = match backups {
            Backups::Read(_, Comparison { newest: Some(newest), .. }) => newest.revision,
            _ => 0,
        };
        return member.force(revision_max).map_err(failed);
    };

    tell!("Restoring from {}", repository.location());
    let plan = member.restore(repository).map_err(failed)?;
    plan.notes().for_each(|note| tell!("Warning: {note}"));
    let former = path.join("member.former");
    Ok(writeln!(output::stdout(), "\nRestored {plan}. The old files are in {}.", former.display())?)
}

fn print_next_steps(name: &str, others: &[FormerMember]) -> Result<(), Failure> {
    let mut out = output::stdout();
    writeln!(out, "\n{name} is now the only member. Start its server with its usual flags.")?;
    if !others.is_empty() {
        writeln!(
            out,
            "Never start the others with their old data. Add them one by one, and start each with \
             an empty data directory (servers with --initial-cluster-state auto need only that):"
        )?;
    }
    for FormerMember { name, peer_urls, .. } in others {
        writeln!(out, "  jangada member add {name} --peer-urls {}", peer_urls.join(","))?;
    }
    Ok(())
}

/// Says which of the running survivors has the newest state. A server must stop before it can be
/// recovered, so this changes nothing.
fn compare_servers(options: &arguments::Client, recover: &Recover) -> Result<(), Failure> {
    let (client, endpoints) = (Client::new(options), options.endpoints());
    let asked = endpoints.iter().map(|endpoint| super::status::ask(&client, endpoint));
    let answers = Client::block_on(futures_util::future::join_all(asked));
    super::endpoint::of_one_cluster(&answers, |status| status.header)?;

    let mut out = output::stdout();
    let mut newest = None;
    for (endpoint, answer) in &answers {
        let Ok(status) = answer else {
            writeln!(out, "{endpoint}: does not answer")?;
            continue;
        };
        if status.leader != 0 {
            return refuse(&format!(
                "{endpoint} has a leader, so its cluster has a quorum; for a member that has lost \
                 its data, use 'jangada member replace'"
            ));
        }
        let revision = status.header.map_or(0, |header| header.revision).unsigned_abs();
        writeln!(out, "{endpoint}: no leader, revision {revision}, index {}", status.raft_index)?;
        newest = newest.max(Some((status.raft_index, revision, endpoint)));
    }
    let Some((_, revision, endpoint)) = newest else {
        return refuse("no server answers; name a stopped survivor's directory with --data-dir");
    };

    if let Some(url) = &recover.backup_url {
        let all = repository(url, recover)?.with_deleted().and_then(|all| Catalog::of(&all));
        for timeline in all.map_err(BackupError::from)?.active() {
            let newest = timeline.newest();
            let lead = newest.revision.saturating_sub(revision);
            writeln!(
                out,
                "Backups: up to {}, {lead} revisions beyond {endpoint}",
                newest.moment()
            )?;
        }
    }
    Ok(writeln!(
        out,
        "\nOf these servers, {endpoint} has the newest state. If a majority can return with their \
         data, start them. Otherwise stop all servers, and run 'jangada recover --data-dir \
         DIRECTORY' on that host, which also looks at the backups."
    )?)
}
