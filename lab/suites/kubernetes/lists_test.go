package kubernetes

import (
	"fmt"
	"testing"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
)

var jangadaServer = []string{"jangada", "server"}

// Pages of these sizes end before, on and after the large objects, and on the powers of two at
// which a server is likely to cut a stream into messages. 0 means no limit; kubectl asks for 500.
var pageSizes = []int64{0, 10, 49, 50, 256, 500, 1000, 1024, 2048}

func TestListsWithoutTheWatchCache(t *testing.T) { testLists(t, false) }

func TestListsWithTheWatchCache(t *testing.T) { testLists(t, true) }

func testLists(t *testing.T, hasWatchCache bool) {
	storage := newCluster(t, newPKI(t), jangadaServer, jangadaHosts)
	storage.start(t)
	// Without compactions, the past stays readable however long the test takes.
	server := startAPIServer(t, storage, fmt.Sprint("--watch-cache=", hasWatchCache),
		"--etcd-compaction-interval=0", "--delete-collection-workers=16")
	objects := newObjects(server)
	converge := objects.inform(t)

	// The API server falls back to Range without a word, so both sides must have counted a stream.
	streams := func() (called, answered float64) {
		called = server.metric(t, "etcd_requests_total", `"listStream"`, `resource="configmaps"`)
		return called, storage.metric(t, "grpc_server_msg_sent_total", `grpc_method="RangeStream"`)
	}
	checkPages := func(expected state, options metav1.ListOptions, readsStorage bool) {
		t.Helper()
		for _, options.Limit = range pageSizes {
			called, answered := streams()
			found, _ := objects.list(t, options)
			check(t, expected.compare(found))
			if nowCalled, nowAnswered := streams(); readsStorage &&
				(nowCalled == called || nowAnswered == answered) {
				t.Fatalf("a list with the limit %d has not used RangeStream", options.Limit)
			}
		}
	}

	// In key order, many objects that will be deleted precede and follow those that stay.
	objects.createGroup(t, "a", 3000)
	objects.createGroup(t, "b", 10)
	objects.createGroup(t, "c", 1500)
	checkPages(objects.expected(), metav1.ListOptions{}, !hasWatchCache)
	past, version := objects.list(t, metav1.ListOptions{})

	for _, group := range []string{"a", "c"} {
		objects.deleteGroup(t, group)
		checkPages(objects.expected(), metav1.ListOptions{}, !hasWatchCache)
	}
	converge()

	load := objects.startLoad(t, "d")
	for range 2 {
		load.advance(t)
		leader := storage.leader(t)
		leader.kill()
		load.advance(t)
		storage.startMember(t, leader)
		storage.awaitHealth(t)
	}
	load.stop(t)
	converge()

	// A new API server fills its watch cache from what is left, and reads the past from storage.
	server.restart(t, storage)
	checkPages(objects.expected(), metav1.ListOptions{}, !hasWatchCache)
	if called, _ := streams(); called == 0 {
		t.Fatal("the API server has not read the objects with RangeStream")
	}
	exact := metav1.ResourceVersionMatchExact
	checkPages(
		past,
		metav1.ListOptions{ResourceVersion: version, ResourceVersionMatch: exact},
		true,
	)

	// The API server repeats a failed read, so a client need not see the error.
	if failed := server.metric(t, "etcd_request_errors_total", `"listStream"`); failed > 0 {
		t.Fatalf("%v streams have failed", failed)
	}
	called, answered := streams()
	t.Logf("since its restart, the API server has called RangeStream %v times for ConfigMaps; "+
		"since theirs, the members have sent %v messages of such streams", called, answered)
}
