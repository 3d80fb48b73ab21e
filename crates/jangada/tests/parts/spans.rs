//! The spans that a subscriber receives.

use std::collections::BTreeSet;
use std::fmt::{Debug, Write};
use std::sync::Mutex;

use jangada::{Index, ReadLevel};
use tracing::field::Field;
use tracing::span::{Attributes, Id, Record};
use tracing_subscriber::layer::{Context, Layer, SubscriberExt};
use tracing_subscriber::registry::{Registry, SpanRef};

use super::{Cluster, Load, eventually};
use crate::journals::propose;

/// The spans below one named `client` with their fields, and the names of all others.
static SEEN: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());

struct Recorder;

fn note(span: Option<SpanRef<'_, Registry>>, record: &Record<'_>) {
    let span = span.expect("the span is open");
    let mut line = span.name().to_owned();
    if span.parent().is_some_and(|parent| parent.name() == "client") {
        record.record(&mut |field: &Field, value: &dyn Debug| {
            write!(line, " {field}={value:?}").expect("a string has room");
        });
    }
    SEEN.lock().expect("no thread has panicked").insert(line);
}

impl Layer<Registry> for Recorder {
    fn on_new_span(&self, attributes: &Attributes<'_>, id: &Id, context: Context<'_, Registry>) {
        note(context.span(id), &Record::new(attributes.values()));
    }

    fn on_record(&self, id: &Id, record: &Record<'_>, context: Context<'_, Registry>) {
        note(context.span(id), record);
    }
}

fn has_seen(line: &str) -> bool {
    SEEN.lock().expect("no thread has panicked").contains(line)
}

#[test]
fn proposals_reads_and_snapshots_have_spans() {
    // The member's own threads know only the global subscriber.
    let subscriber = Registry::default().with(Recorder);
    tracing::subscriber::set_global_default(subscriber).expect("no other test sets one");
    let cluster = Cluster::of(3);
    let mut nodes = vec![cluster.start_early(1), cluster.start_early(2)];
    let is_purged = |_: &Load| nodes.iter().all(|node| node.metrics().purged_index.0 > 0);
    Load::default().until("two members purge their logs", &nodes, is_purged);
    nodes.push(cluster.start(3));
    eventually("a snapshot", || (nodes[2].metrics().snapshots_installed > 0).then_some(()));

    let _client = tracing::info_span!("client").entered();
    let handle = nodes[0].handle().clone();
    propose(&nodes[0], &[0; 9]);
    handle.read_at(ReadLevel::AtLeast(Index(1)), |_, _| ()).wait().unwrap();
    drop(nodes);
    assert!(handle.propose(&[0; 8]).wait().is_err() && handle.read_barrier().wait().is_err());
    for line in [
        "propose bytes=9 version=1",
        "propose error=Stopped",
        "read level=AtLeast(Index(1))",
        "read level=Linearizable",
        "read error=Stopped",
        "save_state",
        "transfer_snapshot",
    ] {
        assert!(has_seen(line), "no span {line:?} in {SEEN:?}");
    }
}
