// Judge records what the Go clients of ZooKeeper and Consul see of three members under faults, and
// checks those histories. See README.md. With -upgrade-from it tests an upgrade instead, which
// ../upgrade/README.md describes.
package main

import (
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"maps"
	"math/rand"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	"jangada/tests/testbed"
)

var (
	server   = flag.String("server", "jangada", "the program to test")
	apiNames = flag.String("api", "", "the APIs to test, separated by commas; by default all")
	minutes  = flag.Int("minutes", 0, "after each API's first trial, begin more for this long")
	pause    = flag.Duration("pause", 20*time.Millisecond, "a client's mean pause")
	live     = flag.Bool("live-controls", true, "begin with the controls that need a cluster")
)

// patience bounds each wait for the cluster. It is far more than a busy machine needs.
const patience = 90 * time.Second

// An api is what a trial needs to know of one kind of server and its clients.
type api struct {
	// command returns the command line of a member, and writes the files that it names.
	command     func(m *testbed.Host, all []*testbed.Host) []string
	metricsPort string
	// load runs the clients until the context ends, and completes the history.
	load     func(context.Context, *trial)
	checks   []func(*history, *verdict)
	controls []control
	// required names the counts without which a history shows too little.
	required []string
}

var apis = map[string]api{"zookeeper": zookeeper, "consul": consul}

// A trial is one cluster from its start to its end.
type trial struct {
	api
	faults []fault
	// Only the live controls change these two.
	effectPatience time.Duration
	staleReads     bool

	folder  string
	members []*testbed.Host
	verdict verdict

	mu      sync.Mutex
	history history
}

// A history is what the clients have seen. All its times are from `now`.
type history struct {
	Operations []operation

	// The rest is only for ZooKeeper. The connections are in the order in which they were opened.
	Connections []*connection
	// The children of `queue` and of `ephemerals`, after all clients have fallen silent.
	Queue, Ephemerals []string
}

// A verdict has the violations by their kind, and counts what was checked.
type verdict struct {
	violations map[string][]string
	counts     map[string]int
}

func main() {
	flag.Parse()
	testbed.Enter()
	*server = must(filepath.Abs(must(exec.LookPath(*server))))
	if *oldServer != "" {
		runUpgrades()
		return
	}

	names := chosen(apis)
	for _, name := range names {
		if *live {
			runLiveControls(name)
		}
	}

	deadline := time.Now().Add(time.Duration(*minutes) * time.Minute)
	for i := 0; i < len(names) || time.Now().Before(deadline); i++ {
		runTrial(names[i%len(names)])
	}
}

// chosen returns the names that -api selects among these.
func chosen[T any](known map[string]T) []string {
	all := slices.Sorted(maps.Keys(known))
	if *apiNames == "" {
		return all
	}

	names := strings.Split(*apiNames, ",")
	for _, name := range names {
		if !slices.Contains(all, name) {
			fmt.Fprintln(os.Stderr, "-api must name some of", strings.Join(all, ","))
			os.Exit(2)
		}
	}
	return names
}

// runTrial injects every fault once, and ends the program unless the history passes.
func runTrial(name string) {
	say("%s: a trial", name)
	t := newTrial(name, apis[name], shuffled(faults))
	t.run()
	t.mustPass(name)
}

// mustPass prints the verdict, and ends the program if that has violations or a control has none.
func (t *trial) mustPass(name string) {
	requireCounts(t.required, &t.verdict)
	for _, what := range slices.Sorted(maps.Keys(t.verdict.counts)) {
		fmt.Printf("%9d %s\n", t.verdict.counts[what], what)
	}
	if len(t.verdict.violations) > 0 {
		t.fail("the trial has failed")
	}

	runDoctoredControls(t)
	say("%s: no violations", name)
	check(os.RemoveAll(t.folder))
}

func newTrial(name string, a api, faults []fault) *trial {
	return &trial{
		api:            a,
		faults:         faults,
		effectPatience: patience,
		folder:         must(os.MkdirTemp("", "judge-"+name+"-")),
		verdict:        newVerdict(),
	}
}

func (t *trial) run() {
	t.addHosts()
	for _, m := range t.members {
		m.Start(t.command(m, t.members)...)
	}
	t.underLoad(t.injectFaults)
	t.finish()
}

func (t *trial) addHosts() {
	for _, name := range []string{"m1", "m2", "m3"} {
		t.members = append(t.members, testbed.NewHost(name, filepath.Join(t.folder, name)))
	}
}

func (t *trial) underLoad(work func()) {
	ctx, stop := context.WithCancel(context.Background())
	var load sync.WaitGroup
	load.Go(func() { t.load(ctx, t) })
	defer load.Wait()
	defer stop()
	work()
}

// finish ends the members, and checks the history.
func (t *trial) finish() {
	for _, m := range t.members {
		if !m.Runs() {
			t.violate("crash", "%s: %s", m.Name, m.LastLogLine())
		}
		m.Kill()
		m.Remove()
	}
	for _, check := range t.checks {
		check(&t.history, &t.verdict)
	}
}

// fail prints the first violations of each kind, keeps the evidence, and ends the program.
func (t *trial) fail(format string, more ...any) {
	for kind, all := range t.verdict.violations {
		for _, violation := range all[:min(3, len(all))] {
			fmt.Printf("VIOLATION %s (one of %d): %.600s\n", kind, len(all), violation)
		}
	}

	check(os.WriteFile(t.folder+"/history.json", must(json.Marshal(t.history)), 0o644))
	say("%s; the history and the members' files are in %s", fmt.Sprintf(format, more...), t.folder)
	os.Exit(1)
}

// await reports whether the cluster comes to meet a condition. If not, that is a violation.
func (t *trial) await(what string, condition func() bool) bool {
	met := eventually(patience, condition)
	if !met {
		t.violate("no progress", "waited %v for %s", patience, what)
	}
	return met
}

func eventually(limit time.Duration, condition func() bool) bool {
	for end := time.Now().Add(limit); !condition(); time.Sleep(200 * time.Millisecond) {
		if time.Now().After(end) {
			return false
		}
	}
	return true
}

func (t *trial) locked(f func()) { t.mu.Lock(); defer t.mu.Unlock(); f() }

func (t *trial) violate(kind, format string, more ...any) {
	t.locked(func() { t.verdict.violate(kind, format, more...) })
}

func newVerdict() verdict { return verdict{map[string][]string{}, map[string]int{}} }

func (v *verdict) violate(kind, format string, more ...any) {
	v.violations[kind] = append(v.violations[kind], fmt.Sprintf(format, more...))
}

func requireCounts(required []string, v *verdict) {
	for _, what := range required {
		if v.counts[what] == 0 {
			v.violate("idle load", "the history has no %s", what)
		}
	}
}

// repeat takes a step again and again, with pauses of this mean length, until the context ends.
func repeat(ctx context.Context, mean time.Duration, step func()) {
	for ctx.Err() == nil {
		step()
		sleepAbout(mean)
	}
}

func sleepAbout(mean time.Duration) { time.Sleep(time.Duration(rand.Int63n(2*int64(mean) + 1))) }

func shuffled[T any](all []T) []T {
	all = slices.Clone(all)
	rand.Shuffle(len(all), func(i, j int) { all[i], all[j] = all[j], all[i] })
	return all
}

var began = time.Now()

func now() time.Duration { return time.Since(began) }

func say(format string, more ...any) {
	fmt.Println(time.Now().Format("15:04:05"), fmt.Sprintf(format, more...))
}

func check(err error) {
	if err != nil {
		panic(err)
	}
}

func must[T any](value T, err error) T { check(err); return value }
