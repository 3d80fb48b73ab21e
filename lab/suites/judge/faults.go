package main

import (
	"io"
	"net/http"
	"slices"
	"strings"
	"syscall"
	"time"

	"jangada/tests/testbed"
)

// A fault hits its victims with a cut of the network, a signal, or both.
type fault struct {
	name    string
	victims victims
	cut     func(victims, others []*testbed.Host)
	signal  syscall.Signal
}

type victims int

const (
	theLeader victims = iota
	aFollower
	allMembers
)

var (
	isolate          = testbed.Partition[*testbed.Host]
	followerIsolated = fault{"follower isolated", aFollower, isolate, 0}

	faults = []fault{
		{"leader isolated", theLeader, isolate, 0},
		{"leader deaf", theLeader, deafen, 0},
		{"leader mute", theLeader, mute, 0},
		followerIsolated,
		{"leader paused", theLeader, nil, syscall.SIGSTOP},
		{"leader paused and isolated", theLeader, isolate, syscall.SIGSTOP},
		{"follower paused", aFollower, nil, syscall.SIGSTOP},
		{"leader killed", theLeader, nil, syscall.SIGKILL},
		{"follower killed", aFollower, nil, syscall.SIGKILL},
		{"all killed", allMembers, nil, syscall.SIGKILL},
	}
)

func deafen(victims, others []*testbed.Host) {
	for _, m := range victims {
		testbed.DropIncoming(m, others...)
	}
}

func mute(victims, others []*testbed.Host) { deafen(others, victims) }

// injectFaults injects one fault after another. The cluster must recover before and after each.
func (t *trial) injectFaults() {
	for _, f := range t.faults {
		if !t.awaitRecovery() || !t.inject(f) {
			return
		}
	}
	t.awaitRecovery()
}

// inject holds a fault until its effect shows and a little longer, and reports whether it did show.
func (t *trial) inject(f fault) bool {
	victims, others, found := t.choose(f.victims)
	if !found {
		return false
	}
	say("  %s", f.name)

	if f.signal != 0 {
		for _, m := range victims {
			m.Signal(f.signal)
		}
	}
	if f.cut != nil {
		f.cut(victims, others)
	}

	hadEffect := eventually(t.effectPatience, func() bool {
		if f.victims == theLeader {
			return slices.ContainsFunc(others, t.leads)
		}
		return !slices.ContainsFunc(victims, t.hasLeader)
	})
	if !hadEffect {
		t.violate("idle fault", "%s: no effect within %v", f.name, t.effectPatience)
	}
	sleepAbout(2 * time.Second)

	for _, m := range victims {
		switch f.signal {
		case syscall.SIGSTOP:
			m.Signal(syscall.SIGCONT)
		case syscall.SIGKILL:
			<-m.Exited
			m.Start(t.command(m, t.members)...)
		}
	}

	// A paused leader wakes up with reads in its sockets. While the cut lasts, nobody can tell it
	// of its successor, and yet it must not answer them from its own state.
	if f.cut != nil {
		sleepAbout(time.Second)
		testbed.Heal(t.members)
	}
	return hadEffect
}

func (t *trial) choose(which victims) (victims, others []*testbed.Host, found bool) {
	if which == allMembers {
		return t.members, nil, true
	}

	members, index := shuffled(t.members), -1
	isCandidate := func(m *testbed.Host) bool { return t.leads(m) == (which == theLeader) }
	found = t.await("a leader", func() bool {
		index = slices.IndexFunc(members, isCandidate)
		return index >= 0
	})
	if !found {
		return nil, nil, false
	}

	members[0], members[index] = members[index], members[0]
	return members[:1], members[1:], true
}

// awaitRecovery waits until each member has acknowledged a new write to a register.
func (t *trial) awaitRecovery() bool {
	var checked int
	t.locked(func() { checked = len(t.history.Operations) })
	since, served := now(), map[string]bool{}

	return t.await("a write through each member", func() bool {
		t.locked(func() {
			for _, o := range t.history.Operations[checked:] {
				if o.Kind != read && o.Outcome == succeeded && o.Call > since && o.Member != "" {
					served[o.Member] = true
				}
			}
			checked = len(t.history.Operations)
		})
		return len(served) == len(t.members)
	})
}

func (t *trial) leads(m *testbed.Host) bool     { return t.reports(m, "etcd_server_is_leader 1") }
func (t *trial) hasLeader(m *testbed.Host) bool { return t.reports(m, "etcd_server_has_leader 1") }

var web = &http.Client{
	Timeout:   2 * time.Second,
	Transport: &http.Transport{DisableKeepAlives: true},
}

// reports returns whether the member answers with this line among its metrics.
func (t *trial) reports(m *testbed.Host, line string) bool {
	return strings.Contains(t.metrics(m), "\n"+line+"\n")
}

// metrics returns nothing if the member does not answer.
func (a api) metrics(m *testbed.Host) string {
	response, err := web.Get("http://" + m.IP + ":" + a.metricsPort + "/metrics")
	if err != nil {
		return ""
	}
	defer response.Body.Close()

	metrics, _ := io.ReadAll(response.Body)
	return string(metrics)
}
