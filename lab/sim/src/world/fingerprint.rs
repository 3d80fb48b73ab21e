//! Hashes events for the trace without formatting them, with the same result on every host and in
//! every build.
//!
//! A payload with a checksum is represented by that and its length. The matches name every field,
//! so a new field does not compile until it is added here.

use std::fmt::{self, Write};
use std::hash::{Hash, Hasher};

use jangada::driver::{Effect, Event, LogBatch, LogReader, RepairCommand};
use jangada_entry::{Entry, EntryBuilder, HEADER_BYTES};
use jangada_net::{ForwardRefusal, PeerMessage};

use crate::choices::mix;

/// An odd number with balanced, irregular bits: the fractional part of the golden ratio.
const MULTIPLIER: u64 = 0x9e37_79b9_7f4a_7c15;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Fingerprint {
    state: u64,
}

impl Fingerprint {
    pub(crate) fn from(state: u64) -> Fingerprint {
        Fingerprint { state }
    }

    /// Folds both halves of the product, so that high bits affect low ones.
    fn word(&mut self, word: u64) {
        let product = u128::from(self.state ^ word ^ MULTIPLIER) * u128::from(MULTIPLIER);
        self.state = (product as u64) ^ ((product >> 64) as u64).wrapping_add(self.state);
    }

    pub(crate) fn text(&mut self, text: fmt::Arguments<'_>) {
        let mut words = Words { into: self, word: 0, filled: 0, length: 0 };
        words.write_fmt(text).expect("hashing text does not fail");
        words.end();
    }
}

impl Hasher for Fingerprint {
    fn finish(&self) -> u64 {
        mix(self.state)
    }

    fn write(&mut self, bytes: &[u8]) {
        let (chunks, rest) = bytes.as_chunks();
        for chunk in chunks {
            self.word(u64::from_le_bytes(*chunk));
        }
        let mut last = [0; 8];
        last[..rest.len()].copy_from_slice(rest);
        self.word(u64::from_le_bytes(last));
        self.word(bytes.len() as u64);
    }

    fn write_u8(&mut self, number: u8) {
        self.word(u64::from(number));
    }

    fn write_u16(&mut self, number: u16) {
        self.word(u64::from(number));
    }

    fn write_u32(&mut self, number: u32) {
        self.word(u64::from(number));
    }

    fn write_u64(&mut self, number: u64) {
        self.word(number);
    }

    fn write_usize(&mut self, number: usize) {
        self.word(number as u64);
    }

    fn write_isize(&mut self, number: isize) {
        self.word(number as u64);
    }
}

/// Hashes formatted text without allocating it.
struct Words<'a> {
    into: &'a mut Fingerprint,
    word: u64,
    filled: u32,
    length: u64,
}

impl Words<'_> {
    fn end(self) {
        self.into.word(self.word);
        self.into.word(self.length);
    }
}

impl Write for Words<'_> {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        for byte in text.bytes() {
            self.word |= u64::from(byte) << self.filled;
            self.filled += 8;
            if self.filled == 64 {
                self.into.word(self.word);
                (self.word, self.filled) = (0, 0);
            }
        }
        self.length += text.len() as u64;
        Ok(())
    }
}

pub(crate) fn event(event: &Event, into: &mut Fingerprint) {
    std::mem::discriminant(event).hash(into);
    match event {
        Event::Received { from, message } => {
            from.hash(into);
            peer_message(message, into);
        }
        Event::HandshakeCompleted { peer, incarnation, level } => {
            (peer, incarnation, level).hash(into)
        }
        Event::PeerStarted { peer, boot } => (peer, boot).hash(into),
        Event::Claimed(claim) => claim.hash(into),
        Event::Consent(consent) => consent.hash(into),
        Event::Rejected { by, reason } => (by, reason).hash(into),
        Event::ChangeMembers { request_id, change, tag } => (request_id, change, tag).hash(into),
        Event::TransferLeadership { request_id, to } => (request_id, to).hash(into),
        Event::ProposeInTerm { builder: proposed, term } => {
            builder(proposed, into);
            term.hash(into);
        }
        Event::CallLeader { request_id, bytes } => (request_id, bytes).hash(into),
        Event::RespondToCall { to, outcome } => (to, outcome).hash(into),
        Event::SpaceReported(report) => report.hash(into),
        Event::LeaveLeadership
        | Event::MachineReturned
        | Event::Prefetched
        | Event::LogFull
        | Event::LogHasSpace => {}
        Event::PeerUp(peer)
        | Event::PeerDown(peer)
        | Event::ConnectionLost(peer)
        | Event::SnapshotsLost(peer)
        | Event::ConnectionUp(peer) => peer.hash(into),
        Event::NotForwarded { leader, term, proposals } => {
            into.text(format_args!("{leader} {term:?} {proposals:?}"));
        }
        Event::NotAnswered { peer, response } => into.text(format_args!("{peer} {response:?}")),
        Event::LogWritten(written) => (written.number, written.last).hash(into),
        Event::LogRead { reader, entries: read } => {
            log_reader(*reader, into);
            hash_entries(read, into);
        }
        Event::LogPurged(log_id) => log_id.hash(into),
        Event::Repaired(result) => into.text(format_args!("{result:?}")),
        Event::SnapshotWorked(work) => work.name().hash(into),
        Event::View(_) | Event::SaveState | Event::TrustState => {}
        Event::StateJobDone(result) => into.text(format_args!("{result:?}")),
        Event::Propose(proposed) | Event::ProposeObserved { builder: proposed, .. } => {
            builder(proposed, into);
        }
        Event::Read(batch) => batch.hash(into),
        Event::ReadAtLeast { batch, index } => (batch, index).hash(into),
        Event::Force { after, members } => (after, members).hash(into),
        Event::Group(event) => event.hash(into),
    }
}

/// Hashes an effect. A reply is hashed as its text, because its type need not implement `Hash`.
pub(crate) fn effect<R: fmt::Debug>(effect: &Effect<R>, into: &mut Fingerprint) {
    std::mem::discriminant(effect).hash(into);
    match effect {
        Effect::Write(batch) => log_batch(batch, into),
        Effect::Read(read) => {
            log_reader(read.reader, into);
            (read.from, read.last, read.bytes_max).hash(into);
        }
        Effect::Purge(purge) => {
            (purge.up_to, &purge.configuration, purge.trailing_bytes, purge.needed).hash(into);
        }
        Effect::Repair(RepairCommand::Repair(result)) => hash_entries(result, into),
        Effect::Repair(RepairCommand::GiveUp | RepairCommand::EndRecovering) => {}
        Effect::SnapshotWork(work) => work.name().hash(into),
        Effect::StateJob(job) => into.text(format_args!("{job:?}")),
        Effect::Send { to, message } => {
            to.hash(into);
            peer_message(message, into);
        }
        Effect::Reply { sequence, reply } => {
            sequence.hash(into);
            into.text(format_args!("{reply:?}"));
        }
        Effect::Reject { sequence, reason } => (sequence, reason).hash(into),
        Effect::InDoubt { sequence_max } => sequence_max.hash(into),
        Effect::ReadReady(batch) | Effect::ReadExpired(batch) | Effect::ReadRejected(batch) => {
            batch.hash(into);
        }
        Effect::RaiseBootCount(boots) => boots.hash(into),
        Effect::Suspicion { peer, is_silent } => (peer, is_silent).hash(into),
        Effect::Recovery(report) => report.hash(into),
        Effect::Abort { stalled_us } => stalled_us.hash(into),
        Effect::Quarantined(quarantine) => quarantine.hash(into),
        Effect::HashesDiffer { index, hashes } => (index, hashes).hash(into),
        Effect::SoftStateChanged(soft_state) => soft_state.hash(into),
        Effect::IncarnationMismatch { peer, expected, actual } => {
            (peer, expected, actual).hash(into)
        }
        Effect::ChangeAnswered { request_id, outcome } => (request_id, outcome).hash(into),
        Effect::TransferAnswered { request_id, outcome } => (request_id, outcome).hash(into),
        Effect::Peers(peers) => (&peers.addresses, &peers.removed).hash(into),
        Effect::LeaderCalled(call) => {
            (call.from, call.term, &call.bytes).hash(into);
        }
        Effect::LeaderResponded { request_id, outcome } => (request_id, outcome).hash(into),
        Effect::LeftLeadership => {}
        Effect::Stop(ended) => ended.hash(into),
    }
}

fn peer_message(message: &PeerMessage, into: &mut Fingerprint) {
    std::mem::discriminant(message).hash(into);
    match message {
        PeerMessage::Raft(message) => message.hash(into),
        PeerMessage::Append { request, entries: sent } => {
            request.hash(into);
            hash_entries(sent, into);
        }
        PeerMessage::Forward { term, proposals } => {
            term.hash(into);
            into.write_usize(proposals.len());
            for proposal in proposals {
                (proposal.kind, proposal.version, proposal.proposal_id).hash(into);
                into.write(&proposal.payload);
            }
        }
        PeerMessage::ForwardRefused { term, boot_id, sequences, reason } => {
            (term, boot_id, sequences.len()).hash(into);
            sequences.iter().for_each(|sequence| sequence.hash(into));
            into.write_u8(match reason {
                ForwardRefusal::NotLeader => 0,
                ForwardRefusal::Busy => 1,
                ForwardRefusal::NoSpace => 2,
            });
        }
        PeerMessage::Snapshot(message) => message.hash(into),
        PeerMessage::EntriesRequest { first, last } => (first, last).hash(into),
        PeerMessage::EntriesResponse { first, begins, entries: found } => {
            (first, begins).hash(into);
            hash_entries(found, into);
        }
        PeerMessage::ReadIndexRequest { number, confirmation } => (number, confirmation).hash(into),
        PeerMessage::ReadIndexResponse { number, index } => (number, index).hash(into),
        PeerMessage::AdminRequest { boot_id, number, request } => {
            (boot_id, number).hash(into);
            into.text(format_args!("{request:?}"));
        }
        PeerMessage::AdminResponse { boot_id, number, response: answer } => {
            (boot_id, number).hash(into);
            into.text(format_args!("{answer:?}"));
        }
        PeerMessage::LeaderCall { boot_id, number, bytes } => (boot_id, number, bytes).hash(into),
        PeerMessage::LeaderCallResponse { boot_id, number, outcome } => {
            (boot_id, number, outcome).hash(into);
        }
        PeerMessage::LeadershipClaim { term, priority, applied } => {
            (term, priority, applied).hash(into);
        }
        PeerMessage::ClaimDeclined { term } => term.hash(into),
        PeerMessage::Host(message) => message.hash(into),
        PeerMessage::Ping { sent_us, wants_ping } => (sent_us, wants_ping).hash(into),
        PeerMessage::Pong(pong) => pong.hash(into),
        PeerMessage::Padding => {}
        PeerMessage::Pulse { interval_us } => interval_us.hash(into),
        PeerMessage::SlowLeader { term, leader_us, quorum_us } => {
            (term, leader_us, quorum_us).hash(into)
        }
        PeerMessage::BootCount(count) => count.hash(into),
        PeerMessage::Comparison(step) => step.hash(into),
        PeerMessage::HashRequest { index } => index.hash(into),
        PeerMessage::HashResponse { index, hash } | PeerMessage::HashDiffers { index, hash } => {
            (index, hash).hash(into);
        }
    }
}

fn log_batch(batch: &LogBatch, into: &mut Fingerprint) {
    let LogBatch { number, last, hard_state, metadata: note, reset, after, entries } = batch;
    (number, last, hard_state, note.as_deref(), reset, after).hash(into);
    hash_entries(entries, into);
}

fn log_reader(reader: LogReader, into: &mut Fingerprint) {
    match reader {
        LogReader::Peer(peer) => (1u8, peer).hash(into),
        LogReader::Apply => into.write_u8(0),
        LogReader::Repair(peer) => (2u8, peer).hash(into),
    }
}

fn hash_entries(entries: &[Entry], into: &mut Fingerprint) {
    into.write_usize(entries.len());
    for entry in entries {
        // The header contains the log ID, the proposal ID, and the length and checksum of the
        // payload.
        into.write(&entry.bytes()[..HEADER_BYTES]);
    }
}

fn builder(builder: &EntryBuilder, into: &mut Fingerprint) {
    (builder.kind(), builder.version(), builder.proposal_id()).hash(into);
    into.write(builder.payload());
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(fill: impl FnOnce(&mut Fingerprint)) -> u64 {
        let mut fingerprint = Fingerprint::from(7);
        fill(&mut fingerprint);
        fingerprint.finish()
    }

    #[test]
    fn fingerprint_depends_on_order_content_length_and_prior_state() {
        let one = of(|into| (1u64, 2u64).hash(into));
        assert_eq!(one, of(|into| (1u64, 2u64).hash(into)));
        assert_ne!(one, of(|into| (2u64, 1u64).hash(into)));
        assert_ne!(of(|into| into.write(b"a")), of(|into| into.write(b"a\0")));
        assert_ne!(of(|into| into.write(b"")), of(|_| ()));
        assert_ne!(Fingerprint::from(1).finish(), Fingerprint::from(2).finish());
    }

    #[test]
    fn text_hash_does_not_depend_on_chunking() {
        let whole = of(|into| into.text(format_args!("one and two and three")));
        let pieces = of(|into| into.text(format_args!("one {} two {}", "and", "and three")));
        assert_eq!(whole, pieces);
        assert_ne!(whole, of(|into| into.text(format_args!("one and two and three\0"))));
        assert_ne!(of(|into| into.text(format_args!(""))), of(|_| ()));
    }

    #[test]
    fn the_hash_never_changes() {
        // The hash must never change: recorded trace hashes depend on it.
        let hash = of(|into| {
            ("text", 3usize, Some(-4i64)).hash(into);
            into.text(format_args!("{:?}", [5]));
        });
        assert_eq!(hash, 2_048_130_616_291_449_842);
    }
}
