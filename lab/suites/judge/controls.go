package main

import (
	"os"
	"path"
	"slices"
	"strings"
	"time"
)

// runLiveControls runs clusters that must fail.
func runLiveControls(name string) {
	say("%s: a control with stale reads", name)
	t := newTrial(name, apis[name], []fault{followerIsolated, followerIsolated})
	t.staleReads = true
	t.run()
	t.mustFail("not linearizable")

	for _, idle := range []fault{
		{name: "leader left alone", victims: theLeader},
		{name: "follower left alone", victims: aFollower},
	} {
		say("%s: a control with a fault that does nothing", name)
		t = newTrial(name, apis[name], []fault{idle})
		t.effectPatience = 3 * time.Second
		t.run()
		t.mustFail("idle fault")
	}
}

func (t *trial) mustFail(kind string) {
	if t.verdict.violations[kind] == nil {
		t.fail("the control has not found %q", kind)
	}

	say("  it has failed, as it must: %s", kind)
	check(os.RemoveAll(t.folder))
}

// A control doctors a history that has passed, so that a check must find this kind of violation.
// It changes nothing if the history has no place for it, and the run then fails too.
type control struct {
	name, kind string
	check      func(*history, *verdict)
	doctor     func(*history)
}

var registerControls = []control{
	{"a read of an overwritten value", "not linearizable", checkRegisters, emptyARead},
	{"a refused swap that took effect", "not linearizable", checkRegisters, refuseASwap},
	{"no requests", "idle load", checkLoad, func(h *history) { h.Operations = nil }},
}

var zookeeperControls = []control{
	{"two replies exchanged", "reply order", checkReplyOrder, exchangeReplies},
	{"an older zxid after a reconnect", "older zxid", checkReplyOrder, lowerAZxid},
	{"older data under a new zxid", "older data", checkReplyOrder, lowerAChange},
	{"two appends exchanged", "write order", checkWriteOrder, exchangeAppends},
	{"an append repeated", "applied twice", checkWriteOrder, repeatAnAppend},
	{"an acknowledged append missing", "lost write", checkWriteOrder, dropAnAppend},
	{"a gap among unanswered appends", "skipped write", checkWriteOrder, skipAnAppend},
	{"an event after the new data", "late event", checkWatches, delayAnEvent},
	{"an event repeated", "event without a watch", checkWatches, repeatAnEvent},
	{"no event after a reconnect", "lost watch", checkWatches, dropRestoredEvents},
	{"a live session's node missing", "lost ephemeral", checkSessions, emptyAListing},
	{"an expiry before the timeout", "early expiry", checkSessions, lengthenTimeouts},
	{"an expired session's node listed", "ephemeral after expiry", checkSessions, listTheExpired},
	{"a node that never goes", "no expiry", checkSessions, keepAnEphemeral},
}

func runDoctoredControls(t *trial) {
	for _, c := range t.controls {
		h, v := t.history.clone(), newVerdict()
		c.doctor(h)
		c.check(h, &v)
		if v.violations[c.kind] == nil {
			t.fail("the control with %s has not found %q", c.name, c.kind)
		}
	}
	say("  %d doctored histories have failed, as they must", len(t.controls))
}

func checkLoad(h *history, v *verdict) {
	checkRegisters(h, v)
	requireCounts(registerCounts, v)
}

// clone copies everything that a control changes in place.
func (h history) clone() *history {
	h.Operations, h.Queue = slices.Clone(h.Operations), slices.Clone(h.Queue)
	h.Connections = slices.Clone(h.Connections)
	for i, original := range h.Connections {
		c := *original
		c.Replies = slices.Clone(c.Replies)
		h.Connections[i] = &c
	}
	return &h
}

// emptyARead lets a read find its register empty, after an earlier read has found a value. Like
// refuseASwap it takes the first place, because each unknown outcome before that place can double
// Porcupine's work.
func emptyARead(h *history) {
	firstFound := map[string]time.Duration{}
	for i, o := range h.Operations {
		if o.Kind != read || o.Old == "" {
			continue
		}
		if found, ok := firstFound[o.Key]; !ok {
			firstFound[o.Key] = o.Return
		} else if found < o.Call {
			h.Operations[i].Old = ""
			return
		}
	}
}

// refuseASwap takes a swap whose value was read.
func refuseASwap(h *history) {
	for i, o := range h.Operations {
		readsIt := func(other operation) bool { return other.Kind == read && other.Old == o.New }
		if o.Kind == swap && slices.ContainsFunc(h.Operations, readsIt) {
			h.Operations[i].Outcome = refused
			return
		}
	}
}

func exchangeReplies(h *history) {
	for _, c := range h.Connections {
		if answers := c.answers(); len(answers) >= 2 {
			answers[0], answers[1] = answers[1], answers[0]
			c.Replies = answers
			return
		}
	}
}

// lowerAZxid changes the first reply of a connection, so that only the session's previous
// connection contradicts it.
func lowerAZxid(h *history) {
	last := map[string]int64{}
	for _, c := range h.Connections {
		c.Replies = c.answers()
		if len(c.Replies) == 0 {
			continue
		}
		if last[c.Session] > 1 {
			c.Replies[0].Zxid = last[c.Session] - 1
			return
		}
		last[c.Session] = c.Replies[len(c.Replies)-1].Zxid
	}
}

func lowerAChange(h *history) {
	for _, c := range h.Connections {
		last := map[subject]int64{}
		for i, r := range c.Replies {
			if before := last[r.Request.Subject]; before > 1 && r.Changed != 0 {
				c.Replies[i].Changed = before - 1
				return
			}
			last[r.Request.Subject] = r.Changed
		}
	}
}

// twoAppends finds a connection whose first two appends were acknowledged, and their places in the
// queue. It returns nil if there is none.
func twoAppends(h *history) (c *connection, first, second int) {
	for _, c := range h.Connections {
		var places []int
		for _, r := range c.Replies {
			requested := r.Request.Subject.Path
			if !r.succeeded(opCreate) || path.Dir(requested) != queue {
				continue
			}

			places = append(places, slices.IndexFunc(h.Queue, func(name string) bool {
				return strings.HasPrefix(name, path.Base(requested))
			}))
			if len(places) == 2 {
				return c, places[0], places[1]
			}
		}
	}
	return nil, 0, 0
}

func exchangeAppends(h *history) {
	if c, first, second := twoAppends(h); c != nil {
		firstValue, firstSequence, _ := strings.Cut(h.Queue[first], "-")
		secondValue, secondSequence, _ := strings.Cut(h.Queue[second], "-")
		h.Queue[first] = firstValue + "-" + secondSequence
		h.Queue[second] = secondValue + "-" + firstSequence
	}
}

func repeatAnAppend(h *history) {
	if c, first, _ := twoAppends(h); c != nil {
		value, _, _ := strings.Cut(h.Queue[first], "-")
		h.Queue = append(h.Queue, value+"-2147483647")
	}
}

func dropAnAppend(h *history) {
	if c, first, _ := twoAppends(h); c != nil {
		h.Queue = slices.Delete(h.Queue, first, first+1)
	}
}

func skipAnAppend(h *history) {
	if c, first, _ := twoAppends(h); c != nil {
		h.Queue = slices.Delete(h.Queue, first, first+1)
		c.Replies = nil
	}
}

// delayAnEvent exchanges the event of a new watch with the next reply that shows the new data.
func delayAnEvent(h *history) {
	for _, c := range h.Connections {
		if watches, ok := c.restoredWatches(); !ok || len(watches) > 0 {
			continue
		}

		event := slices.IndexFunc(c.Replies, reply.isEvent)
		for i := event + 1; event >= 0 && i < len(c.Replies); i++ {
			r := c.Replies[i]
			if r.Changed != 0 && r.Request.Subject == c.Replies[event].Request.Subject {
				c.Replies[event], c.Replies[i] = r, c.Replies[event]
				return
			}
		}
	}
}

func repeatAnEvent(h *history) {
	for _, c := range h.Connections {
		if i := slices.IndexFunc(c.Replies, reply.isEvent); i >= 0 {
			c.Replies = slices.Insert(c.Replies, i, c.Replies[i])
		}
	}
}

// dropRestoredEvents drops the events for the changes that clients have missed while they were
// away. Those come before the reply to setWatches.
func dropRestoredEvents(h *history) {
	for _, c := range h.Connections {
		end := slices.IndexFunc(c.Replies, func(r reply) bool { return r.succeeded(opSetWatches) })
		if end >= 0 {
			before := slices.DeleteFunc(c.Replies[:end], reply.isEvent)
			c.Replies = append(before, c.Replies[end:]...)
		}
	}
}

func emptyAListing(h *history) {
	for _, life := range lifetimes(h) {
		for _, l := range listings(h) {
			if life.created != 0 && life.created <= l.Zxid && l.Zxid <= life.lastWrite {
				l.Children = nil
				return
			}
		}
	}
}

// lengthenTimeouts claims that the servers have granted ten times the real timeouts.
func lengthenTimeouts(h *history) {
	for _, c := range h.Connections {
		c.Timeout *= 10
	}
}

func listTheExpired(h *history) {
	for _, c := range h.Connections {
		if c.Expired == 0 {
			continue
		}
		for _, l := range listings(h) {
			if l.synced > c.Expired {
				l.Children = []string{c.Session}
				return
			}
		}
	}
}

func keepAnEphemeral(h *history) { h.Ephemerals = []string{h.Connections[0].Session} }
