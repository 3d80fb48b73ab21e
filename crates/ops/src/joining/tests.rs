//! The rules for bootstrapping and for comparing histories. The simulator runs them in time.

use super::history::Relation;
use super::*;
use crate::backup::BackupAnswer;

fn server(number: usize) -> Declared {
    let (name, peer_urls) = (format!("m{number}"), vec![format!("http://m{number}:1")]);
    Declared { name, peer_urls, ..Declared::default() }
}

/// Why m1 does not bootstrap, with one letter per server. `E` is empty, `B` has a backup, `N` must
/// never start empty, `O` keeps old data, `V` was visited, `M` is a member, and `-` is silent.
/// `F` has found backups, and the location of `S` is silent. A digit has files to move, with so
/// many changes.
fn obstacle(servers: &str, bootstrap_quorum: BootstrapQuorum) -> Option<Obstacle> {
    obstacle_under(servers, bootstrap_quorum, Some(&[]))
}

/// The same under an order that waives the witnesses `without`, or under none.
fn obstacle_under(
    servers: &str,
    bootstrap_quorum: BootstrapQuorum,
    without: Option<&[&str]>,
) -> Option<Obstacle> {
    let declaration = Declaration((1..=servers.len()).map(server).collect());
    let answer = |(number, letter): (usize, char)| {
        let local_data = LocalData {
            source: match letter.to_digit(10) {
                Some(index) => Source::Import { epoch: 0, index: index.into() },
                None if letter == 'B' => Source::Backup,
                None => Source::Empty,
            },
            is_reading: false,
            has_old_data: letter == 'O',
            backups: match letter {
                'F' => BackupAnswer::Found,
                'S' => BackupAnswer::Silent,
                _ => BackupAnswer::Empty,
            },
            never_starts_empty: letter == 'N',
        };
        let visitor = (letter == 'V').then(|| "m9".to_owned());
        let voters = declaration.0.iter().map(|server| server.peer_urls.clone()).collect();
        let occupant = match letter {
            'M' => Occupant::Member(History { cluster: 7, voters, ..History::default() }),
            _ => Occupant::Newcomer(Newcomer { ticket: 1, local_data, visitor, init: None }),
        };
        let (name, declaration) = (server(number).name, declaration.clone());
        let answer = (letter != '-').then_some(VisitResponse { name, declaration, occupant });
        (server(number), answer.ok_or_else(String::new))
    };
    let answers: Vec<_> = (1..).zip(servers.chars()).map(answer).collect();
    let census = Census { own: answers[0].1.clone().unwrap(), answers };
    let order = without.map(|names| names.iter().map(ToString::to_string).collect());
    let order = order.map(|without| InitOrder { without });
    census.check(&Policy { bootstrap_quorum, ..Policy::default() }, order.as_ref()).err()
}

#[test]
fn an_empty_cluster_needs_the_answer_of_every_witness() {
    for quorum in [BootstrapQuorum::All, BootstrapQuorum::Majority] {
        assert_eq!(obstacle("EEE", quorum), None);
        assert!(matches!(obstacle("EE-", quorum), Some(Obstacle::Silent { .. })));
        assert_eq!(obstacle("ESE", quorum), Some(Obstacle::BackupsSilent("m2".to_owned())));
        assert_eq!(obstacle("SEF", quorum), Some(Obstacle::Backups("m3".to_owned())));
    }
}

#[test]
fn an_order_waives_only_the_silent_witnesses_that_it_names() {
    let obstacle = |servers, without| obstacle_under(servers, BootstrapQuorum::All, without);
    assert_eq!(obstacle("EEE", None), Some(Obstacle::NeedsInit));
    assert_eq!(obstacle("EE-", Some(&["m3"])), None);
    assert_eq!(obstacle("ESE", Some(&["backups"])), None);
    assert!(matches!(obstacle("E--", Some(&["m3"])), Some(Obstacle::Silent { .. })));
    assert!(obstacle("EEM", Some(&["m3"])).is_some_and(|it| it.shows_cluster()));
    assert!(obstacle("EFE", Some(&["backups", "m2"])).is_some_and(|it| it.shows_cluster()));
}

#[test]
fn a_restore_needs_no_order_and_keeps_its_quorum() {
    assert_eq!(obstacle_under("BFS", BootstrapQuorum::All, None), None);
    assert!(matches!(obstacle("BE-", BootstrapQuorum::All), Some(Obstacle::Silent { .. })));
    assert_eq!(obstacle("BE-", BootstrapQuorum::Majority), None);
    assert!(matches!(
        obstacle("B--", BootstrapQuorum::Majority),
        Some(Obstacle::NoMajority { .. })
    ));
}

#[test]
fn any_sign_of_a_cluster_prevents_a_bootstrap() {
    for bootstrap_quorum in [BootstrapQuorum::All, BootstrapQuorum::Majority] {
        assert_eq!(obstacle("EMM", bootstrap_quorum), Some(Obstacle::NotAdmitted(7)));
        assert!(matches!(obstacle("EEM", bootstrap_quorum), Some(Obstacle::MajorityLost { .. })));
        assert!(matches!(obstacle("EEV", bootstrap_quorum), Some(Obstacle::Visited { .. })));
        assert_eq!(obstacle("EOE", bootstrap_quorum), Some(Obstacle::OldData("m2".to_owned())));
    }
}

#[test]
fn the_server_with_a_backup_bootstraps_even_if_the_others_never_start_empty() {
    assert_eq!(
        obstacle("EBE", BootstrapQuorum::All),
        Some(Obstacle::OtherServerBootstraps("m2".to_owned()))
    );
    assert_eq!(obstacle("BNN", BootstrapQuorum::Majority), None);
    assert!(matches!(
        obstacle("ENN", BootstrapQuorum::Majority),
        Some(Obstacle::NeverEmpty { .. })
    ));
}

#[test]
fn a_move_needs_files_on_a_majority_or_the_answers_of_all() {
    let obstacle = |servers| obstacle(servers, BootstrapQuorum::Majority);
    assert_eq!([obstacle("53-"), obstacle("5EE"), obstacle("53N")], [None, None, None]);
    assert!(matches!(obstacle("5E-"), Some(Obstacle::TooFewWithFiles { .. })));
    assert!(matches!(obstacle("50-"), Some(Obstacle::TooFewWithFiles { .. })));
    assert!(matches!(obstacle("5NN"), Some(Obstacle::NeverEmpty { .. })));
}

#[test]
fn histories_relate_by_their_members_and_their_length() {
    let history = |member, applied, members: &[u64], removed: &[u64]| {
        let (members, removed) = (members.to_vec(), removed.to_vec());
        History { cluster: 7, member, applied, members, removed, ..History::default() }
    };
    let own = history(1, 10, &[1, 2], &[3]);
    for (other, relation) in [
        (history(2, 10, &[1, 2], &[3]), Relation::Behind),
        (history(2, 11, &[1, 2], &[3]), Relation::Ahead),
        (history(4, 5, &[1, 4], &[]), Relation::Ahead),
        (history(3, 5, &[1, 2, 3], &[]), Relation::Former),
        (history(2, 12, &[2], &[1, 3]), Relation::HasRemoved),
        (history(3, 12, &[3], &[1, 2]), Relation::Foreign),
        (History { cluster: 8, ..own.clone() }, Relation::Foreign),
    ] {
        assert_eq!(own.relation_of(&other), relation, "{other:?}");
    }
}

#[test]
fn a_new_member_that_knows_no_members_yet_compares_only_lengths() {
    let new = History { member: 4, applied: 5, ..History::default() };
    let initial = History { member: 1, members: vec![1, 2, 3], ..new.clone() };
    assert_eq!(new.relation_of(&initial), Relation::Behind);
    assert_eq!(new.relation_of(&History { applied: 6, ..initial }), Relation::Ahead);
}

#[test]
fn a_member_does_not_start_if_its_admission_cannot_be_saved() {
    use jangada::identity::{LogStatus, StateRecord};
    use jangada_net::{MemberInfo, MemberList};
    use jangada_wal::FileDisk;

    let id = jangada::NodeId(2);
    let members = vec![MemberInfo { id, is_voter: false, addresses: vec!["m2:1".to_owned()] }];
    let list = MemberList { cluster: 7, version: 1, member: Some(id), members, keys: [].into() };
    let mut start = Start::admitted(&list).unwrap();
    let directory = tempfile::tempdir().unwrap();
    let disk = FileDisk::open(directory.path()).unwrap();
    let record = StateRecord::open(disk, LogStatus::Absent).unwrap();

    directory.close().unwrap();
    let error = start.keep_joined_members(&record, Some(list)).unwrap_err();
    assert!(error.to_string().contains("cannot save the member list"), "{error}");
}
