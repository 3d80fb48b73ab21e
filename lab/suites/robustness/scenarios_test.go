// Runs the traffic, the faults and the validation of etcd's robustness suite on Jangada.
package robustness

import (
	"context"
	"flag"
	"fmt"
	"math/rand"
	"os"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"go.uber.org/zap"
	"go.uber.org/zap/zaptest"

	"go.etcd.io/etcd/tests/v3/framework/e2e"
	"go.etcd.io/etcd/tests/v3/robustness/client"
	"go.etcd.io/etcd/tests/v3/robustness/failpoint"
	"go.etcd.io/etcd/tests/v3/robustness/identity"
	"go.etcd.io/etcd/tests/v3/robustness/model"
	"go.etcd.io/etcd/tests/v3/robustness/report"
	"go.etcd.io/etcd/tests/v3/robustness/traffic"
	"go.etcd.io/etcd/tests/v3/robustness/validate"
)

var minutes = flag.Int("minutes", 0, "repeat all scenarios until this many minutes have passed")

// How long the traffic runs before the fault, and after it.
const undisturbed = time.Second

// How long Porcupine may search for a linearization.
const validationLimit = 5 * time.Minute

var traffics = []struct {
	name string
	traffic.Traffic
}{
	{"puts", traffic.EtcdPut},
	{"deletes", traffic.EtcdDelete},
	{"leases", traffic.EtcdPutDeleteLease},
	{"kubernetes", traffic.Kubernetes},
	{"kubernetes-churn", traffic.KubernetesCreateDelete},
}

type fault struct {
	name    string
	members int
	failpoint.Failpoint
}

// The suite's other faults need failpoints that are compiled into etcd.
var faults = []fault{
	{"kill-the-only-member", 1, failpoint.KillFailpoint},
	{"kill", 3, failpoint.KillFailpoint},
	{"blackhole", 3, failpoint.BlackholePeerNetwork},
	{"delay", 3, failpoint.DelayPeerNetwork},
	{"drop", 3, failpoint.DropPeerNetwork},
	{"replace", 3, failpoint.MemberReplace},
	{"snapshot", 3, snapshotFault{}},
}

func TestMain(m *testing.M) {
	e2e.InitFlags()
	os.Exit(m.Run())
}

// The control: the validation must notice that a watch has missed one event.
func TestAMissingEventIsFound(t *testing.T) {
	history := record(t, traffic.Kubernetes, faults[1])
	if result := history.validate(t); result.Error() != nil {
		t.Fatalf("the complete history is wrong: %v", result.Error())
	}

	if !history.dropOneEvent() {
		t.Fatal("no watch has received three events")
	}
	if history.validate(t).Watch.Error() == nil {
		t.Fatal("the validation has accepted a watch that lacks an event")
	}
}

func TestScenarios(t *testing.T) {
	end := time.Now().Add(time.Duration(*minutes) * time.Minute)
	for round := 1; round == 1 || time.Now().Before(end) && !t.Failed(); round++ {
		for _, load := range traffics {
			for _, fault := range faults {
				t.Run(fmt.Sprintf("%s/%s/%d", load.name, fault.name, round), func(t *testing.T) {
					if err := record(t, load.Traffic, fault).validate(t).Error(); err != nil {
						t.Error(err)
					}
				})
			}
		}
	}
}

// What the clients have seen, and what the cluster has committed.
type history struct {
	config    validate.Config
	reports   []report.ClientReport
	committed []model.EtcdRequest
}

func (h history) validate(t *testing.T) validate.RobustnessResult {
	return validate.ValidateAndReturnVisualize(logger(t), h.config, h.reports, h.committed, validationLimit)
}

// Removes an event that has others before it and after it. Returns whether there was one.
func (h history) dropOneEvent() bool {
	hasNoEvent := func(response model.WatchResponse) bool { return len(response.Events) == 0 }
	for _, report := range h.reports {
		for at, watch := range report.Watch {
			responses := slices.DeleteFunc(slices.Clone(watch.Responses), hasNoEvent)
			if len(responses) >= 3 {
				responses[1].Events = responses[1].Events[1:]
				report.Watch[at].Responses = responses
				return true
			}
		}
	}
	return false
}

// Runs the traffic on a new cluster, with one fault in the middle.
func record(t *testing.T, load traffic.Traffic, fault fault) history {
	ctx, cancel := context.WithTimeout(t.Context(), 3*time.Minute)
	defer cancel()
	cluster := startCluster(ctx, t, fault)
	began, ids := time.Now(), identity.NewIDProvider()
	clients, watchers := client.NewSet(ids, began), client.NewSet(ids, began)
	defer clients.Close()
	defer watchers.Close()

	// Beside the traffic, one watch on each member follows all keys up to the last revision.
	var background sync.WaitGroup
	defer background.Wait()
	defer cancel()
	lastRevision, injected := make(chan int64, 1), make(chan report.FailpointInjection, 1)
	defer close(lastRevision)
	background.Go(func() {
		all := client.CollectClusterWatchEventsParam{
			Lg:              logger(t),
			Endpoints:       cluster.EndpointsGRPC(),
			MaxRevisionChan: lastRevision,
			ClientSet:       watchers,
		}
		if err := client.CollectClusterWatchEvents(ctx, all); err != nil {
			t.Error(err)
		}
	})
	background.Go(func() {
		defer close(injected)
		time.Sleep(undisturbed + time.Duration(rand.Int63n(int64(undisturbed))))
		done, err := failpoint.Inject(ctx, t, logger(t), cluster, fault.Failpoint, began, ids)
		if err != nil {
			t.Error(err)
			return
		}
		time.Sleep(undisturbed)
		injected <- done.FailpointInjection
	})

	reports := traffic.SimulateTraffic(ctx, t, logger(t), cluster, profile(), askingForProgress{load}, injected, clients)
	lastRevision <- report.OperationsMaxRevision(reports)
	background.Wait()
	if err := client.CheckEndOfTestHashKV(ctx, cluster); err != nil {
		t.Error(err)
	}

	return history{
		config:    validate.Config{ExpectRevisionUnique: load.ExpectUniqueRevision()},
		reports:   slices.Concat(clients.Reports(), watchers.Reports()),
		committed: committedRequests(t, cluster),
	}
}

func profile() traffic.Profile {
	keyValue := traffic.KeyValueHigh
	// A busy machine must not fail the test. It only needs some requests before the fault.
	keyValue.MinimalQPS = 1
	return traffic.Profile{KeyValue: &keyValue, Watch: &traffic.WatchDefault, Compaction: &traffic.CompactionDefault}
}

func startCluster(ctx context.Context, t *testing.T, fault fault) *e2e.EtcdProcessCluster {
	cluster, err := e2e.InitEtcdProcessCluster(t, e2e.NewConfig(
		e2e.WithClusterSize(fault.members),
		e2e.WithWatchProcessNotifyInterval(100*time.Millisecond),
		// The faults of the network happen in a proxy, which the suite allows only with TLS.
		e2e.WithPeerProxy(fault.members > 1),
		e2e.WithIsPeerTLS(true),
		e2e.WithIsPeerAutoTLS(true),
	))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if t.Failed() {
			logMembers(t, cluster)
		}
		cluster.Kill()
		cluster.Close()
	})

	if snapshot, is := fault.Failpoint.(snapshotFault); is {
		snapshot.configure(cluster)
	}
	if err := cluster.Start(ctx); err != nil {
		t.Fatal(err)
	}
	for _, member := range cluster.Procs {
		if proxy := member.PeerProxy(); proxy != nil {
			go discardErrors(t.Context(), proxy.Error())
		}
	}
	return cluster
}

// A proxy expects its owner to receive its errors. Here they only follow from the faults.
func discardErrors(ctx context.Context, errors <-chan error) {
	for {
		select {
		case <-errors:
		case <-ctx.Done():
			return
		}
	}
}

// Prints the logs of the running members, except the many lines about slow requests.
func logMembers(t *testing.T, cluster *e2e.EtcdProcessCluster) {
	isSlowRequest := func(line string) bool { return strings.Contains(line, `"ops/slow.rs:`) }
	for _, member := range cluster.Procs {
		if member.IsRunning() {
			lines := slices.DeleteFunc(slices.Clone(member.Logs().Lines()), isSlowRequest)
			t.Logf("the log of %s:\n%s", member.Config().Name, strings.Join(lines, ""))
		}
	}
}

func logger(t *testing.T) *zap.Logger {
	return zaptest.NewLogger(t, zaptest.Level(zap.InfoLevel))
}
