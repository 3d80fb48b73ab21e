package kubernetes

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	v1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/watch"
	"k8s.io/client-go/discovery"
	"k8s.io/client-go/metadata"
	"k8s.io/client-go/tools/cache"
)

const (
	guidePath    = "../../../docs/operating/kubernetes-and-patroni.md"
	guideHeading = "\n## Move Kubernetes from etcd\n"
)

// The test runs the guide's own commands, so that the two cannot drift apart.
func TestTheGuideMovesFromEtcdWithoutARelist(t *testing.T) {
	certificates := newPKI(t)
	old := newCluster(t, certificates, []string{"etcd"}, etcdHosts)
	old.start(t)
	// Compactions must happen during the test, because only they can force a relist.
	server := startAPIServer(t, old, "--etcd-compaction-interval=30s")
	objects := newObjects(server)
	objects.createGroup(t, "a", 2000)
	converge := objects.inform(t)
	converge()
	informers := informAboutEverything(t, server)
	load := objects.startLoad(t, "b")
	emitEvents(t, server)
	cacheFills := func() float64 {
		return server.metric(t, "apiserver_watch_cache_initializations_total")
	}
	fillsBefore := cacheFills()
	if fillsBefore == 0 || len(informers.takeLists()) < informers.count {
		t.Fatal("the first lists of the API server or of the informers were not counted")
	}

	storage := newCluster(t, certificates, jangadaServer, jangadaHosts, etcdHosts...)
	guide := readGuide(t, "PKI="+certificates.folder, "ETCD="+old.endpoints(),
		"JANGADA="+storage.endpoints(), "INITIAL_CLUSTER="+storage.initialCluster())
	guide.run(t, "snapshot save").succeeds(t)
	for _, m := range storage.members {
		guide.run(t, "snapshot restore", "NAME="+m.name, "PEER_URL="+m.peerURL(),
			"DATA_DIR="+m.dataDir).succeeds(t)
	}
	storage.start(t)
	follower := guide.run(t, "--every")
	awaitCompaction(t, old)
	if standbys := storage.metric(t, "jangada_standby"); standbys != 3 || !follower.isRunning() {
		t.Fatalf("%v members are standbys, or migrate has ended", standbys)
	}

	t.Log(guide.run(t, "--finish").succeeds(t))
	for _, m := range old.members {
		m.kill()
		guide.run(t, "gateway start", "OLD_ADDRESS="+m.clientAddress)
	}
	follower.succeeds(t)
	load.advance(t)

	// A watch that has not resumed would stay unnoticed while nothing changes. The storage metric
	// shows that the API server's watches are back, and a compaction would end one that lags.
	until(t, func() error {
		watchers := storage.metric(t, "etcd_debugging_mvcc_watcher_total")
		if watchers < float64(informers.count) {
			return fmt.Errorf(
				"%v watches have resumed, for %d resources",
				watchers,
				informers.count,
			)
		}
		return nil
	})
	awaitCompaction(t, storage)
	storage.leader(t).kill()
	load.advance(t)
	load.stop(t)
	converge()
	server.awaitReadiness(t)
	found, _ := objects.list(t, metav1.ListOptions{Limit: 500})
	check(t, objects.expected().compare(found))
	relists, fills := informers.takeLists(), cacheFills()-fillsBefore
	t.Logf("%d informers have listed again %d times, the API server %v times",
		informers.count, len(relists), fills)
	if len(relists) > 0 || fills > 0 {
		t.Fatalf("the move has caused relists: %q", relists)
	}

	// The guide's last step. It also shows that a relist would have been counted.
	server.restart(t, storage)
	until(t, func() error {
		if len(informers.takeLists()) == 0 {
			return errors.New("no informer has listed again after a restart of the API server")
		}
		return nil
	})
	found, _ = objects.list(t, metav1.ListOptions{})
	check(t, objects.expected().compare(found))
}

// emitEvents creates Events all the time, as the kubelets and controllers of a cluster do.
//
// Events have no watch cache, and their watches ask the storage for no progress notifications. If
// none was written since the last compaction, any reconnection makes their informers list again.
func emitEvents(t *testing.T, server *apiServer) {
	event := &v1.Event{InvolvedObject: v1.ObjectReference{Namespace: namespace}}
	event.GenerateName = "event-"
	go func(ctx context.Context) {
		for ; ctx.Err() == nil; time.Sleep(time.Second) {
			// It fails while etcd is frozen.
			server.core.Events(namespace).Create(ctx, event, metav1.CreateOptions{})
		}
	}(t.Context())
}

// awaitCompaction waits until the API server has compacted the cluster's current revision.
func awaitCompaction(t *testing.T, c *cluster) {
	read := func(name string) float64 {
		return metric(t, c.pki.client, c.members[0].clientURL(), "etcd_debugging_mvcc_"+name)
	}
	current := read("current_revision")
	until(t, func() error {
		if compacted := read("compact_revision"); compacted < current {
			return fmt.Errorf("the last compaction was at %v, before %v", compacted, current)
		}
		return nil
	})
}

// A guide holds the shell blocks of the document's section. The first sets variables.
type guide struct {
	blocks      []string
	environment []string
	folder      string
}

func readGuide(t *testing.T, variables ...string) *guide {
	text, err := os.ReadFile(guidePath)
	check(t, err)
	_, section, _ := strings.Cut(string(text), guideHeading)
	section, _, _ = strings.Cut(section, "\n#")
	g := &guide{environment: append(os.Environ(), variables...), folder: t.TempDir()}
	for _, rest := range strings.Split(section, "```sh\n")[1:] {
		block, _, _ := strings.Cut(rest, "```")
		g.blocks = append(g.blocks, block)
	}
	return g
}

// run starts the one block that contains `words`.
func (g *guide) run(t *testing.T, words string, variables ...string) *process {
	t.Helper()
	blocks := slices.DeleteFunc(slices.Clone(g.blocks), func(block string) bool {
		return !strings.Contains(block, words)
	})
	if len(blocks) != 1 {
		t.Fatalf("%d blocks of %s contain %q", len(blocks), guidePath, words)
	}
	command := exec.Command("bash", "-euc", g.blocks[0]+blocks[0])
	command.Dir, command.Env = g.folder, slices.Concat(g.environment, variables)
	return start(t, "the guide's "+words, command)
}

type informers struct {
	count int

	mutex sync.Mutex
	// The resource of each request for all objects: a list, or a watch that begins with them.
	lists []string
}

func (i *informers) note(resource string) {
	i.mutex.Lock()
	defer i.mutex.Unlock()
	i.lists = append(i.lists, resource)
}

// takeLists returns the lists since the last call.
func (i *informers) takeLists() (lists []string) {
	i.mutex.Lock()
	defer i.mutex.Unlock()
	lists, i.lists = i.lists, nil
	return lists
}

// informAboutEverything starts an informer for each resource, as the garbage collector does.
func informAboutEverything(t *testing.T, server *apiServer) *informers {
	groups, err := discovery.NewDiscoveryClientForConfigOrDie(server.config).
		ServerPreferredResources()
	check(t, err)
	watchable := discovery.SupportsAllVerbs{Verbs: []string{"list", "watch"}}
	resources, err := discovery.GroupVersionResources(discovery.FilteredBy(watchable, groups))
	check(t, err)
	all, client := &informers{count: len(resources)}, metadata.NewForConfigOrDie(server.config)
	var started []cache.SharedInformer
	for resource := range resources {
		source := all.source(resource.String(), client.Resource(resource))
		informer := cache.NewSharedInformer(source, &metav1.PartialObjectMetadata{}, 0)
		go informer.RunWithContext(t.Context())
		started = append(started, informer)
	}
	until(t, func() error {
		if slices.ContainsFunc(
			started,
			func(one cache.SharedInformer) bool { return !one.HasSynced() },
		) {
			return errors.New("an informer has not synced")
		}
		return nil
	})
	return all
}

func (i *informers) source(name string, resource metadata.ResourceInterface) *cache.ListWatch {
	list := func(ctx context.Context, options metav1.ListOptions) (runtime.Object, error) {
		i.note(name)
		return resource.List(ctx, options)
	}
	follow := func(ctx context.Context, options metav1.ListOptions) (watch.Interface, error) {
		if options.SendInitialEvents != nil && *options.SendInitialEvents {
			i.note(name)
		}
		return resource.Watch(ctx, options)
	}
	return &cache.ListWatch{ListWithContextFunc: list, WatchFuncWithContext: follow}
}
