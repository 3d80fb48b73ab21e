package main

import (
	"errors"
	"flag"
	"fmt"
	"maps"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"

	"jangada/tests/testbed"
)

var oldServer = flag.String("upgrade-from", "", "test an upgrade from this program to -server")

// A front is an API with what the operator of an upgrade needs besides the load.
type front struct {
	api
	// commandOf is like api.command, for one of the builds.
	commandOf func(b build, m *testbed.Host, all []*testbed.Host) []string
	// init lets servers without data begin a cluster. It is nil if they need no order.
	init func(b build, m *testbed.Host) error
	put  func(m *testbed.Host, key, value string) error
	// contents returns all keys. Where the API allows it, they come from the member's own state.
	contents func(m *testbed.Host) (map[string]string, error)

	// shortenLog makes sure that a member without data needs a snapshot.
	shortenLog func(u *upgrade)
	// replace starts a member that has lost its disk, and waits until it has taken over.
	replace func(u *upgrade, m *testbed.Host, b build)
	// snapshots counts those that a member has installed.
	snapshots func(u *upgrade, m *testbed.Host) int

	// isServer is false for a program that embeds the library. Such a program cannot hold the
	// cluster version or show it, and lacks the next two.
	isServer bool
	backUp   func(b build, m *testbed.Host, file string) error
	// restore starts a cluster of one member from a backup.
	restore func(b build, m *testbed.Host, file string)
}

var fronts = map[string]front{
	"etcd": etcdFront, "consul": consulFront, "zookeeper": zookeeperFront, "shards": shardsFront,
}

// A build is one of the two versions, and how its members are started.
type build struct {
	name, server string
	holdsVersion bool
}

// A version is a cluster version. Its features are 0 until the cluster has agreed on one.
type version struct{ features, commands int }

// An upgrade is a trial that changes the members' builds, instead of injecting faults.
type upgrade struct {
	*trial
	front front
	// holding is the new build with the option that holds the cluster version.
	old, holding, new build
	// The versions that the two builds support, and the one that the cluster must have now.
	oldVersion, newVersion, version version

	builds map[*testbed.Host]build
	// kept has the keys that are written once, and must stay to the end.
	kept map[string]string
	// installed has the number of snapshots that each running member has had a reason to install.
	installed map[*testbed.Host]int
}

// What an old build says when it refuses a cluster version.
const versionRefused = "but this program supports only versions up to"

func runUpgrades() {
	*oldServer = must(filepath.Abs(*oldServer))
	for _, name := range chosen(fronts) {
		say("%s: an upgrade", name)
		u := newUpgrade(name)
		u.run(u.upgradeAndGoBack)
		u.mustPass(name)

		if *live && u.front.isServer && u.oldVersion != u.newVersion {
			say("%s: a control that does not hold the cluster version", name)
			u = newUpgrade(name)
			u.run(func() { u.restartAll(u.new) })
			u.mustFail("cluster version")
		}
	}
}

func newUpgrade(name string) *upgrade {
	f := fronts[name]
	// Members stop gracefully, so no outcome need be unknown, and no session need move or expire
	// at the moments that the other controls look for.
	f.required, f.controls = []string{"reads, succeeded", "writes, succeeded"}, registerControls

	return &upgrade{
		trial:     newTrial(name, f.api, nil),
		front:     f,
		old:       build{"the old build", *oldServer, false},
		holding:   build{"the new build, holding the version", *server, true},
		new:       build{"the new build", *server, false},
		builds:    map[*testbed.Host]build{},
		kept:      map[string]string{},
		installed: map[*testbed.Host]int{},
	}
}

// run starts a cluster of the old build, and follows the scenario under load.
func (u *upgrade) run(scenario func()) {
	u.addHosts()
	for _, m := range u.members {
		u.start(m, u.old)
	}
	u.begin(u.old, u.members[0])
	defer u.finish()
	defer func() {
		if reason := recover(); reason != nil && reason != errAbandoned {
			panic(reason)
		}
	}()

	u.oldVersion, u.newVersion = u.versionOf(u.old), u.versionOf(u.new)
	say("  the old build supports %+v, and the new one %+v", u.oldVersion, u.newVersion)

	u.underLoad(func() {
		u.awaitVersion(u.oldVersion)
		u.checkCluster()
		scenario()
	})
	u.compareMembers()
}

// upgradeAndGoBack is the scenario of docs/operating/upgrade.md, with a change of mind.
func (u *upgrade) upgradeAndGoBack() {
	first, second, third := u.members[0], u.members[1], u.members[2]
	held, heldLast := u.holding, u.holding
	if !u.front.isServer {
		held, heldLast = u.new, u.old
	}
	u.front.shortenLog(u)
	u.restoreOldBackup()

	// When a member is replaced, both others run the build that it does not run. So its snapshot
	// comes from that build, whichever of them leads.
	u.restart(first, held)
	u.replace(first, held)
	u.restart(second, held)
	u.replace(third, u.old)
	u.restart(third, heldLast)

	// The first member goes back with a directory that the new build has created.
	u.restartAll(u.old)

	u.restart(first, held)
	u.restart(second, held)
	u.restart(third, heldLast)

	// One member is enough to hold the version.
	u.restart(first, u.new)
	u.restart(second, u.new)
	u.stop(third)
	u.start(third, u.new)
	u.awaitVersion(u.newVersion)
	u.checkCluster()

	if u.oldVersion == u.newVersion {
		// After a patch release, the way back stays open.
		u.restartAll(u.old)
		return
	}
	u.checkOldBuildRefuses(first, versionRefused)
	u.replace(second, u.new)
}

// begin gives the order of a first start to the server on m, if that waits for one.
func (u *upgrade) begin(b build, m *testbed.Host) {
	if u.front.init != nil {
		check(u.front.init(b, m))
	}
}

func (u *upgrade) start(m *testbed.Host, b build) {
	say("  %s starts with %s", m.Name, b.name)
	u.builds[m], u.installed[m] = b, 0
	m.Start(u.front.commandOf(b, m, u.members)...)
}

// stop ends a member as systemd and Kubernetes do.
func (u *upgrade) stop(m *testbed.Host) {
	u.require(m.Runs(), "crash", "%s: %s", m.Name, m.LastLogLine())
	m.Signal(syscall.SIGTERM)
	u.mustAwait(m.Name+" to stop", func() bool { return !m.Runs() })
}

// restart lets a member run this build, unless it already does.
func (u *upgrade) restart(m *testbed.Host, b build) {
	if u.builds[m] != b {
		u.stop(m)
		u.start(m, b)
		u.checkCluster()
	}
}

// restartAll begins with the last member, as a StatefulSet does.
func (u *upgrade) restartAll(b build) {
	for _, m := range slices.Backward(u.members) {
		u.restart(m, b)
	}
}

func (u *upgrade) replace(m *testbed.Host, b build) {
	say("  %s loses its disk", m.Name)
	m.Kill()
	u.front.replace(u, m, b)
	u.awaitWrites()

	u.installed[m] = u.front.snapshots(u, m)
	u.require(u.installed[m] > 0, "no snapshot", "%s has caught up without one", m.Name)
	say("  %s has installed a snapshot", m.Name)
	u.checkCluster()
}

// checkCluster follows each step. Every member must take writes and have all earlier ones.
func (u *upgrade) checkCluster() {
	u.awaitWrites()
	for _, m := range u.members {
		u.keep(m, "kept-"+uniqueValue())
	}
	for _, m := range u.members {
		u.awaitKeys(m, u.kept)
		if !u.front.isServer {
			continue
		}

		// A member that differs from the others, or that cannot use its directory, may repair
		// itself with a snapshot. Its keys would then hide the fault.
		installed := u.front.snapshots(u, m)
		u.require(installed == u.installed[m], "repair", "%s has needed a snapshot", m.Name)

		found := u.versionAt(m)
		u.require(found == u.version, "cluster version", "%s has %+v", m.Name, found)
	}
}

// awaitWrites waits until the load has had a write acknowledged by each member.
func (u *upgrade) awaitWrites() {
	if !u.awaitRecovery() {
		panic(errAbandoned)
	}
}

// keep writes a new key through a member.
func (u *upgrade) keep(m *testbed.Host, key string) {
	value := strings.Repeat(key, keptBytes/len(key))
	u.mustPut(m, key, value)
	u.kept[key] = value
}

// keptBytes is the size of a kept value, which lets ranges of shards split during the upgrade.
const keptBytes = 500

func (u *upgrade) mustPut(m *testbed.Host, key, value string) {
	u.mustSucceed("a put at "+m.Name, func() error { return u.front.put(m, key, value) })
}

// awaitKeys waits until a member has these keys, since its own state may lag.
func (u *upgrade) awaitKeys(m *testbed.Host, keys map[string]string) {
	u.mustSucceed("the kept keys at "+m.Name, func() error {
		return findKeys(u.contentsOf(m), keys)
	})
}

func findKeys(contents, keys map[string]string) error {
	for key, value := range keys {
		if contents[key] != value {
			return fmt.Errorf("%s has the value %.50q", key, contents[key])
		}
	}
	return nil
}

func (u *upgrade) contentsOf(m *testbed.Host) (contents map[string]string) {
	u.mustSucceed("the contents of "+m.Name, func() (err error) {
		contents, err = u.front.contents(m)
		return err
	})
	return contents
}

func (u *upgrade) compareMembers() {
	u.mustAwait("equal contents", func() bool {
		first := u.contentsOf(u.members[0])
		differs := func(m *testbed.Host) bool { return !maps.Equal(u.contentsOf(m), first) }
		return !slices.ContainsFunc(u.members[1:], differs)
	})
	u.locked(func() { u.verdict.counts["keys that every member has kept"] = len(u.kept) })
}

func (u *upgrade) restoreOldBackup() {
	if !u.front.isServer {
		return
	}
	source, file := u.members[0], filepath.Join(u.folder, "backup")
	u.mustSucceed("a backup", func() error { return u.front.backUp(u.old, source, file) })

	m := testbed.NewHost("restored", filepath.Join(u.folder, "restored"))
	defer m.Remove()
	u.front.restore(u.new, m, file)
	defer m.Kill()
	u.awaitKeys(m, u.kept)
	u.mustPut(m, "restored", "yes")
	say("  the new build has restored a backup of the old one")

	// As a control, the same check must miss a key that is newer than the backup.
	u.keep(source, "kept-after-the-backup")
	u.require(findKeys(u.contentsOf(m), u.kept) != nil, "idle check", "no kept key was missed")
}

// checkOldBuildRefuses expects the old build to exit with a message, and to leave the member's
// directory fit for the new build.
func (u *upgrade) checkOldBuildRefuses(m *testbed.Host, message string) {
	u.mustAwait("the old build to refuse", func() bool {
		u.stop(m)
		m.NewLog()
		u.start(m, u.old)
		u.mustAwait(m.Name+" to exit or to serve", func() bool {
			return !m.Runs() || u.front.put(m, "served", "yes") == nil
		})
		hasServed := m.Runs()

		if hasServed {
			// A host shows no version, so this attempt may have come before the rise. It may also
			// have forwarded the put before it found out.
			u.require(!u.front.isServer, "no refusal", "the old build serves on %s", m.Name)
			m.Kill()
		} else {
			log := strings.Join(m.NewLog(), "\n")
			u.require(strings.Contains(log, message), "unclear refusal", "%s", m.LastLogLine())
			say("  it has refused: %s", m.LastLogLine())
		}

		u.start(m, u.new)
		u.checkCluster()
		return !hasServed
	})
}

// versionOf returns what a build supports, which is the version of a new cluster of one member.
func (u *upgrade) versionOf(b build) version {
	// Another program has the same features as the server, but not its commands.
	if !u.front.isServer {
		asServer := &upgrade{trial: u.trial, front: etcdFront}
		return version{features: asServer.versionOf(b).features}
	}

	name := "alone" + uniqueValue()
	m := testbed.NewHost(name, filepath.Join(u.folder, name))
	defer m.Remove()
	m.Start(u.front.commandOf(b, m, []*testbed.Host{m})...)
	defer m.Kill()
	u.begin(b, m)

	// A new cluster has the version of the first release until its leader has raised it. That entry
	// may follow the first write, but precedes the second.
	u.mustPut(m, "first", "")
	u.mustPut(m, "second", "")
	return u.versionAt(m)
}

func (u *upgrade) awaitVersion(v version) {
	u.version = v
	if !u.front.isServer {
		return
	}

	for _, m := range u.members {
		u.mustAwait(fmt.Sprintf("the version %+v at %s", v, m.Name), func() bool {
			return u.versionAt(m) == v
		})
	}
	say("  the cluster version is %+v", v)
}

// versionAt waits until a member reports a version.
func (u *upgrade) versionAt(m *testbed.Host) version {
	return version{u.metric(m, featuresSeries), u.metric(m, commandsSeries)}
}

const (
	featuresSeries = `jangada_cluster_version{part="features"}`
	commandsSeries = `jangada_cluster_version{part="commands"}`
)

// metric waits until a member reports this series.
func (u *upgrade) metric(m *testbed.Host, series string) (value int) {
	u.mustSucceed(series+" at "+m.Name, func() (err error) {
		value, err = sample(u.front.metrics(m), series)
		return err
	})
	return value
}

func sample(metrics, series string) (int, error) {
	_, rest, _ := strings.Cut(metrics, "\n"+series+" ")
	value, _, _ := strings.Cut(rest, "\n")
	return strconv.Atoi(value)
}

// errAbandoned ends a scenario after a violation, because each step builds on those before it.
var errAbandoned = errors.New("the upgrade is abandoned")

func (u *upgrade) require(holds bool, kind, format string, more ...any) {
	if !holds {
		u.violate(kind, format, more...)
		panic(errAbandoned)
	}
}

func (u *upgrade) mustAwait(what string, condition func() bool) {
	if !u.await(what, condition) {
		panic(errAbandoned)
	}
}

func (u *upgrade) mustSucceed(what string, attempt func() error) {
	var err error
	hasSucceeded := eventually(patience, func() bool { err = attempt(); return err == nil })
	u.require(hasSucceeded, "no progress", "waited %v for %s: %v", patience, what, err)
}
