//! The frames that wait to leave a connection, and their order.
//!
//! Control frames go first, in order. Bulk frames wait in channels, which take turns one fragment at a time as the
//! congestion window allows. Channels in which a commit waits get most turns. Knows no socket and reads no clock.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use polyfs_replication::congestion::Window;
use polyfs_schema::limits::{
    BULK_BYTES_MIN, ENTRY_BYTES_MAX, SEND_QUEUE_BYTES_MAX, SHORT_BYTES_MAX,
};
use polyfs_schema::relay::TunnelMessage;
use polyfs_schema::time::Instant;

use super::fragment::{Fragmenter, frame_bytes};
use crate::commits::carries_commit;
use crate::runtime::Frame;
use crate::wire::{Call, Message, Refused};

/// After so many fragments for commits, one of another channel leaves.
const URGENT_TURNS_MAX: u32 = 7;
/// Marks the streams that are tunnels. Those of appends count from 1.
const TUNNEL_STREAM: u64 = 1 << 63;
/// One tunnel may queue this much, and all together twice that, so that they leave room for this process's own frames.
const TUNNEL_BYTES_MAX: usize = SEND_QUEUE_BYTES_MAX / 4;
/// Two more tunnels may queue this much even then, so that one which hoards does not close the others.
const TUNNEL_SHARE_BYTES: usize = TUNNEL_BYTES_MAX / 4;
/// No tunnel gets a queue beyond this many, not even to close.
const QUEUES_MAX: usize = 1024;

/// A sequence of bulk frames that stay in order, except that short requests and responses overtake long ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Channel {
    /// Requests with a large payload.
    Calls,
    /// Responses with a large payload.
    Replies,
    /// The pieces of Raft snapshots.
    Snapshots,
    /// One stream of appends, or one tunnel.
    Stream(u64),
}

/// Frames of one channel; never empty.
struct Queue {
    channel: Channel,
    /// It has the channel's short requests or responses.
    is_short: bool,
    /// The number of leading frames that a commit waits for.
    urgent: usize,
    /// The size of its frames.
    bytes: usize,
    frames: VecDeque<Fragmenter>,
}

pub(super) struct Outbox {
    /// Fragments may have this size however small the window is.
    fragment_bytes_min: usize,
    /// No fragment leaves while this much is in flight.
    in_flight_bytes_max: usize,
    control: VecDeque<Frame>,
    control_bytes: usize,
    bulk: VecDeque<Queue>,
    /// A frame counts in full until its last fragment leaves, so this also bounds the peer's reassembly buffers.
    bulk_bytes: usize,
    next_frame: u64,
    /// The consecutive fragments that were sent for commits.
    urgent_turns: u32,
    window: Window,
    ping_requested: bool,
}

impl Outbox {
    pub(super) fn new(window: Window) -> Self {
        Self {
            fragment_bytes_min: 0,
            in_flight_bytes_max: usize::MAX,
            control: VecDeque::new(),
            control_bytes: 0,
            bulk: VecDeque::new(),
            bulk_bytes: 0,
            next_frame: 0,
            urgent_turns: 0,
            window,
            ping_requested: false,
        }
    }

    /// On a local socket a whole frame delays control traffic less than reassembling it would.
    pub(super) fn with_whole_frames(mut self, is_local: bool) -> Self {
        self.fragment_bytes_min = if is_local { ENTRY_BYTES_MAX } else { 0 };
        self
    }

    /// The whole window of a relayed connection may wait in the queue of its tunnel, and must fit there.
    pub(super) fn with_tunnel_window(mut self, is_relayed: bool) -> Self {
        self.in_flight_bytes_max = if is_relayed {
            TUNNEL_BYTES_MAX / 2
        } else {
            usize::MAX
        };
        self
    }

    /// See [`Window::set_yielding`]. A local socket shares no link.
    pub(super) fn set_yielding(&mut self, has_commits: bool) {
        self.window
            .set_yielding(has_commits && self.fragment_bytes_min == 0);
    }

    pub(super) fn is_losing_packets(&self, now: Instant) -> bool {
        self.window.is_losing_packets(now)
    }

    pub(super) fn take_retransmission(&mut self) -> Option<Range<Instant>> {
        self.window.take_retransmission()
    }

    pub(super) fn latency(&self, now: Instant) -> Duration {
        self.window.latency(now)
    }

    pub(super) fn round_trip(&self) -> Duration {
        self.window.round_trip()
    }

    /// Whether the network holds back bulk data; `None` on a local socket.
    pub(super) fn is_congested(&self) -> Option<bool> {
        (self.fragment_bytes_min == 0).then(|| self.bulk_bytes > 0 && self.window.met_queue())
    }

    /// See [`Window::transit`].
    pub(super) fn transit(&self) -> Duration {
        self.window.transit()
    }

    pub(super) fn awaits_ack(&self) -> bool {
        !self.window.is_idle()
    }

    pub(super) fn queued(&self) -> usize {
        self.control_bytes + self.bulk_bytes
    }

    /// The bytes that a new frame of this channel would wait for.
    pub(super) fn queued_in(&self, channel: Channel) -> usize {
        let queues = self.bulk.iter().filter(|queue| queue.channel == channel);
        queues.map(|queue| queue.bytes).sum()
    }

    /// Whether a tunnel that would grow by `bytes` must be closed instead.
    fn overflows_tunnel(&self, channel: Channel, bytes: usize) -> bool {
        let is_tunnel = |it: Channel| matches!(it, Channel::Stream(id) if id >= TUNNEL_STREAM);
        let tunnels = self.bulk.iter().filter(|queue| is_tunnel(queue.channel));
        is_tunnel(channel) && {
            let own = self.queued_in(channel) + bytes;
            let spare = if own <= TUNNEL_SHARE_BYTES {
                TUNNEL_SHARE_BYTES * 2
            } else {
                0
            };
            let all = tunnels.map(|queue| queue.bytes).sum::<usize>() + bytes;
            own > TUNNEL_BYTES_MAX
                || all > TUNNEL_BYTES_MAX * 2 + spare
                || self.bulk.len() >= QUEUES_MAX
        }
    }

    fn position(&self, channel: Channel) -> Option<usize> {
        self.bulk.iter().position(|queue| queue.channel == channel)
    }

    /// `None` for a control frame. Only its payload makes a reply bulk: a recall must not overtake a grant, however long
    /// the listing that carries the grant.
    fn channel_of(&self, message: &Message, frame: &Frame) -> Option<Channel> {
        let payload: usize = frame.payload.iter().map(Bytes::len).sum();
        match message {
            Message::Append { stream, .. }
            | Message::ForwardedAppend { stream, .. }
            | Message::AppendEnd { stream } => {
                let channel = Channel::Stream(*stream);
                let is_large = frame_bytes(frame) >= BULK_BYTES_MIN;
                (is_large || self.position(channel).is_some()).then_some(channel)
            }
            Message::Tunnel { id, .. } => {
                let channel = Channel::Stream(id.0 | TUNNEL_STREAM);
                // A flood of small frames must not delay this process's control frames either.
                let is_large =
                    frame_bytes(frame) >= BULK_BYTES_MIN || self.control_bytes >= SHORT_BYTES_MAX;
                (is_large || self.position(channel).is_some()).then_some(channel)
            }
            Message::Call {
                body: Call::Raft { body, .. },
                ..
            } if body.is_bulk() => Some(Channel::Snapshots),
            Message::Call { .. } if payload >= BULK_BYTES_MIN => Some(Channel::Calls),
            Message::Reply { .. } if payload >= BULK_BYTES_MIN => Some(Channel::Replies),
            _ => None,
        }
    }

    /// Queues the frame of `message`.
    pub(super) fn push(&mut self, message: &Message, frame: Frame) -> Result<(), Refused> {
        let (bytes, channel) = (frame_bytes(&frame), self.channel_of(message, &frame));
        let overflows = channel.is_some_and(|it| self.overflows_tunnel(it, bytes));
        let ends_stream = match message {
            Message::Tunnel { body, .. } => {
                // A peer that never reads can provoke any number of these.
                let has_room =
                    self.bulk.len() < QUEUES_MAX && self.bulk_bytes < SEND_QUEUE_BYTES_MAX;
                *body == TunnelMessage::Close && frame.payload.is_empty() && has_room
            }
            other => matches!(other, Message::AppendEnd { .. }),
        };
        let queued = match channel {
            Some(_) => &mut self.bulk_bytes,
            None => &mut self.control_bytes,
        };
        if (overflows || *queued + bytes > SEND_QUEUE_BYTES_MAX) && !ends_stream {
            return Err(Refused::Overloaded);
        }
        *queued += bytes;
        let Some(channel) = channel else {
            self.control.push_back(frame);
            return Ok(());
        };
        self.next_frame += 1;
        let payload_bytes = bytes - frame.header.len();
        let is_short = matches!(channel, Channel::Calls | Channel::Replies)
            && payload_bytes <= SHORT_BYTES_MAX;
        let is_own = |it: &Queue| (it.channel, it.is_short) == (channel, is_short);
        let at = self.bulk.iter().position(is_own).unwrap_or(self.bulk.len());
        if at == self.bulk.len() {
            self.bulk.push_back(Queue {
                channel,
                is_short,
                urgent: 0,
                bytes: 0,
                frames: VecDeque::new(),
            });
        }
        let queue = &mut self.bulk[at];
        queue.bytes += bytes;
        queue
            .frames
            .push_back(Fragmenter::new(self.next_frame, frame));
        if carries_commit(message, payload_bytes) {
            queue.urgent = queue.frames.len();
        }
        Ok(())
    }

    /// Returns a frame from [`Self::pop`] that could not be sent; it leaves next.
    pub(super) fn put_back(&mut self, frame: Frame) {
        self.control_bytes += frame_bytes(&frame);
        self.control.push_front(frame);
    }

    /// Drops a channel's frames, except the first, which may be partly sent.
    pub(super) fn cancel(&mut self, channel: Channel) {
        if let Some(at) = self.position(channel) {
            self.bulk[at].urgent = 0;
            let dropped = self.bulk[at].frames.drain(1..);
            let bytes: usize = dropped.map(|frame| frame.bytes()).sum();
            self.bulk[at].bytes -= bytes;
            self.bulk_bytes -= bytes;
        }
    }

    /// Requests a sign of life from the peer, unless one is due anyway.
    pub(super) fn ping(&mut self) {
        self.ping_requested |= self.window.is_idle();
    }

    /// The next frame that may leave now.
    pub(super) fn pop(&mut self, now: Instant) -> Option<Frame> {
        let measures = self.queued() > 0 && self.window.wants_ping(now);
        if std::mem::take(&mut self.ping_requested) || measures {
            self.window.sent(now, 0);
            return Some(Message::Ping.frame(vec![]));
        }
        if let Some(frame) = self.control.pop_front() {
            self.control_bytes -= frame_bytes(&frame);
            return Some(frame);
        }
        self.bulk
            .front()
            .filter(|_| self.window.in_flight() < self.in_flight_bytes_max)?;
        let allowed = self.window.allowance(now)?.max(self.fragment_bytes_min);
        let mut queue = self.take_turn()?;
        let frames = &mut queue.frames;
        let (fragment, bytes) = frames.front_mut()?.next(allowed);
        self.window.sent(now, bytes);
        if let Some(sent) = frames.pop_front_if(|frame| frame.is_done()) {
            self.bulk_bytes -= sent.bytes();
            queue.bytes -= sent.bytes();
            queue.urgent = queue.urgent.saturating_sub(1);
        }
        if !queue.frames.is_empty() {
            self.bulk.push_back(queue);
        }
        Some(fragment)
    }

    /// Removes the queue that sends the next fragment.
    fn take_turn(&mut self) -> Option<Queue> {
        let wants_urgent = self.urgent_turns < URGENT_TURNS_MAX;
        let is_wanted = |it: &Queue| (it.urgent > 0) == wants_urgent;
        let at = self.bulk.iter().position(is_wanted).unwrap_or(0);
        let queue = self.bulk.remove(at)?;
        self.urgent_turns = match queue.urgent {
            0 => 0,
            _ => self.urgent_turns.saturating_add(1),
        };
        Some(queue)
    }

    /// See [`Window::acknowledged`].
    pub(super) fn acknowledged(&mut self, now: Instant, arrived: Instant) -> Option<usize> {
        self.window.acknowledged(now, arrived)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::conn::Reassembler;
    use crate::replica::Vote;
    use crate::wire::{AppendHead, Ends, EntryHead, Reply};
    use polyfs_schema::ids::{GroupId, ReplicaId};

    const NOW: Instant = Instant(0);
    const MIB: usize = 1 << 20;

    fn append(outbox: &mut Outbox, stream: u64, bytes: usize) -> Result<(), Refused> {
        append_entries(outbox, stream, bytes, Vec::new())
    }

    fn append_entries(
        outbox: &mut Outbox,
        stream: u64,
        bytes: usize,
        entries: Vec<EntryHead>,
    ) -> Result<(), Refused> {
        let message = Message::Append {
            ends: Ends {
                group: GroupId::MASTER,
                from: ReplicaId(1),
                to: ReplicaId(2),
            },
            stream,
            head: AppendHead {
                vote: Vote::new(1, 1),
                prev: None,
                commit: None,
                acknowledged: None,
                entries,
            },
        };
        outbox.push(&message, message.frame(vec![vec![7; bytes].into()]))
    }

    /// The payload sizes of the frames in the order of their arrival.
    fn deliver(outbox: &mut Outbox) -> Vec<usize> {
        let (mut peer, mut sizes) = (Reassembler::default(), Vec::new());
        while let Some(mut frame) = outbox.pop(NOW) {
            frame.payload = vec![frame.payload.concat().into()];
            match Message::of(frame).unwrap() {
                (Message::Fragment(fragment), bytes) => {
                    let whole = peer.push(fragment, bytes).unwrap();
                    sizes.extend(whole.map(|frame| Message::of(frame).unwrap().1.len()));
                }
                (Message::Ping, _) => {}
                (_, payload) => sizes.push(payload.len()),
            }
            outbox.acknowledged(NOW, NOW);
        }
        assert_eq!(outbox.queued(), 0);
        sizes
    }

    #[test]
    fn small_frames_overtake_other_streams_only() {
        let mut outbox = Outbox::new(Window::new(NOW, None));
        for (stream, bytes) in [(1, MIB), (1, 1), (2, 50_000), (3, 2)] {
            append(&mut outbox, stream, bytes).unwrap();
        }
        assert_eq!(deliver(&mut outbox), [2, 50_000, MIB, 1]);
    }

    #[test]
    fn a_local_socket_carries_whole_frames_within_the_window() {
        let mut outbox = Outbox::new(Window::new(NOW, None)).with_whole_frames(true);
        append(&mut outbox, 1, MIB).unwrap();
        append(&mut outbox, 1, MIB).unwrap();
        let sent = std::iter::from_fn(|| outbox.pop(NOW));
        assert_eq!(sent.filter(|frame| frame_bytes(frame) > MIB).count(), 1);
    }

    #[test]
    fn a_full_bulk_queue_admits_control_frames_and_can_be_cancelled() {
        let mut outbox = Outbox::new(Window::new(NOW, None));
        for bytes in [MIB, BULK_BYTES_MIN, 1] {
            while append(&mut outbox, 1, bytes).is_ok() {}
        }
        append(&mut outbox, 2, 100).unwrap();
        outbox.cancel(Channel::Stream(1));
        assert_eq!(deliver(&mut outbox), [100, MIB]);
    }

    #[test]
    fn tunnels_keep_their_order_and_leave_room_for_other_frames() {
        let mut outbox = Outbox::new(Window::new(NOW, None));
        let mut relay = |id, bytes| {
            let message = Message::Tunnel {
                id: polyfs_schema::relay::TunnelId(id),
                body: TunnelMessage::Frame { header_bytes: 0 },
            };
            let frame = message.frame(vec![vec![7; bytes].into()]);
            outbox.push(&message, frame).is_ok()
        };
        let mut fill = |id| (0..64).take_while(|_| relay(id, MIB)).count();
        assert_eq!([1, 2].map(&mut fill), [15, 15]);
        assert!(relay(1, 1));
        let mut fill = |id| (0..64).take_while(|_| relay(id, MIB)).count();
        assert_eq!([3, 4, 5, 6].map(&mut fill), [3, 3, 3, 0]);
        append(&mut outbox, 1, 4 * MIB).unwrap();
        append(&mut outbox, 2, 2).unwrap();
        let sizes = deliver(&mut outbox);
        assert_eq!((sizes[0], sizes.len()), (2, 42));
        assert!(sizes.iter().position(|it| *it == 1) > Some(15));
    }

    #[test]
    fn a_peer_that_never_reads_cannot_queue_closes_without_end() {
        let mut outbox = Outbox::new(Window::new(NOW, None));
        let is_queued = |id: &u64| {
            let (id, body) = (polyfs_schema::relay::TunnelId(*id), TunnelMessage::Close);
            let message = Message::Tunnel { id, body };
            outbox.push(&message, message.frame(vec![])).is_ok()
        };
        assert!((0..1 << 20).take_while(is_queued).count() < 1 << 17);
        assert_eq!(outbox.bulk.len(), QUEUES_MAX);
        append(&mut outbox, 1, MIB).unwrap();
    }

    #[test]
    fn a_stream_with_a_commit_gets_most_turns_but_not_all() {
        let mut outbox = Outbox::new(Window::new(NOW, None));
        for (stream, bytes) in [(1, MIB / 2), (2, BULK_BYTES_MIN), (3, MIB)] {
            append(&mut outbox, stream, bytes).unwrap();
        }
        let commit = EntryHead {
            term: 1,
            index: 2,
            head: Bytes::new(),
            payload_bytes: 1,
        };
        append_entries(&mut outbox, 3, 1, vec![commit]).unwrap();
        let mut streams = Vec::new();
        for _ in 0..16 {
            let queue = outbox.take_turn().unwrap();
            streams.push(queue.channel);
            outbox.bulk.push_back(queue);
        }
        let expected = [3, 3, 3, 3, 3, 3, 3, 1, 3, 3, 3, 3, 3, 3, 3, 2];
        assert_eq!(streams, expected.map(Channel::Stream));
        assert_eq!(deliver(&mut outbox).len(), 4);
    }

    #[test]
    fn a_short_response_overtakes_long_ones() {
        let mut outbox = Outbox::new(Window::new(NOW, None));
        for (id, bytes) in [(1, MIB), (2, MIB - 1), (3, SHORT_BYTES_MAX)] {
            let body = Reply::Refused(Refused::Stopping);
            let message = Message::Reply { id, body };
            let frame = message.frame(vec![vec![7; bytes].into()]);
            outbox.push(&message, frame).unwrap();
        }
        assert_eq!(deliver(&mut outbox), [SHORT_BYTES_MAX, MIB, MIB - 1]);
    }
}
