package kubernetes

import (
	"context"
	"crypto/rand"
	"fmt"
	"hash/crc32"
	"maps"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	v1 "k8s.io/api/core/v1"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/fields"
	corev1 "k8s.io/client-go/kubernetes/typed/core/v1"
	"k8s.io/client-go/tools/cache"
)

const (
	namespace = "default"
	// Requests that run at once when many objects are created.
	writers = 16
)

// A state has the checksum of each ConfigMap's content, by name.
type state map[string]uint32

func (s state) add(object *v1.ConfigMap) {
	s[object.Name] = crc32.ChecksumIEEE(object.BinaryData["content"])
}

// compare returns an error that names a difference, if there is any.
func (s state) compare(found state) error {
	for name, checksum := range s {
		if other, exists := found[name]; !exists || other != checksum {
			return fmt.Errorf(
				"%s is missing or wrong; %d of %d were found",
				name,
				len(found),
				len(s),
			)
		}
	}
	if len(found) != len(s) {
		return fmt.Errorf("%d objects were found instead of %d", len(found), len(s))
	}
	return nil
}

// objects writes ConfigMaps, and remembers what the API server has acknowledged.
type objects struct {
	server *apiServer
	client corev1.ConfigMapInterface

	mutex        sync.Mutex
	acknowledged state
}

func newObjects(server *apiServer) *objects {
	return &objects{
		server:       server,
		client:       server.core.ConfigMaps(namespace),
		acknowledged: state{},
	}
}

func (o *objects) expected() state {
	o.mutex.Lock()
	defer o.mutex.Unlock()
	return maps.Clone(o.acknowledged)
}

// create repeats a failed request until the object exists, so that no outcome stays unknown. The
// object's name is its group and its number, and a label repeats the group.
func (o *objects) create(ctx context.Context, group string, number, bytes int) error {
	object := &v1.ConfigMap{BinaryData: map[string][]byte{"content": make([]byte, bytes)}}
	object.Name, object.Labels = fmt.Sprintf(
		"%s-%05d",
		group,
		number,
	), map[string]string{
		"group": group,
	}
	rand.Read(object.BinaryData["content"])
	ctx, cancel := context.WithTimeout(ctx, patience)
	defer cancel()
	for {
		_, err := o.client.Create(ctx, object, metav1.CreateOptions{})
		if err == nil || apierrors.IsAlreadyExists(err) {
			break
		}
		if ctx.Err() != nil {
			return err
		}
		time.Sleep(20 * time.Millisecond)
	}
	o.mutex.Lock()
	defer o.mutex.Unlock()
	o.acknowledged.add(object)
	return nil
}

// createGroup makes objects of 1 KB, except that every 50th has up to 600 KB.
func (o *objects) createGroup(t *testing.T, group string, count int) {
	var all sync.WaitGroup
	for first := range writers {
		all.Go(func() {
			for number := first; number < count && !t.Failed(); number += writers {
				bytes := 1000
				if number%50 == 49 {
					bytes = []int{600_000, 10_000, 250_000, 60_000}[number/50%4]
				}
				if err := o.create(t.Context(), group, number, bytes); err != nil {
					t.Error(err)
				}
			}
		})
	}
	all.Wait()
	if t.Failed() {
		t.FailNow()
	}
}

func (o *objects) deleteGroup(t *testing.T, group string) {
	until(t, func() error {
		selected := metav1.ListOptions{LabelSelector: "group=" + group}
		err := o.client.DeleteCollection(t.Context(), metav1.DeleteOptions{}, selected)
		// The API server gives a request a minute, which a slow machine may need several times.
		if !apierrors.IsTimeout(err) {
			check(t, err)
		}
		return err
	})
	o.mutex.Lock()
	defer o.mutex.Unlock()
	maps.DeleteFunc(o.acknowledged, func(name string, _ uint32) bool {
		return strings.HasPrefix(name, group+"-")
	})
}

// list reads all pages. It fails unless they are in order, full, and of one resource version.
func (o *objects) list(t *testing.T, options metav1.ListOptions) (found state, version string) {
	t.Helper()
	found = state{}
	for last := ""; ; {
		page, err := o.client.List(t.Context(), options)
		if err != nil {
			t.Fatalf(
				"a list with the limit %d, after %d objects: %v",
				options.Limit,
				len(found),
				err,
			)
		}
		if version != "" && page.ResourceVersion != version {
			t.Fatalf("a page has the version %s instead of %s", page.ResourceVersion, version)
		}
		version = page.ResourceVersion
		for _, object := range page.Items {
			if object.Name <= last {
				t.Fatalf("%s follows %s", object.Name, last)
			}
			last = object.Name
			found.add(&object)
		}
		if page.Continue == "" {
			return found, version
		}
		if int64(len(page.Items)) != options.Limit {
			t.Fatalf("a page has %d objects instead of %d", len(page.Items), options.Limit)
		}
		options = metav1.ListOptions{Limit: options.Limit, Continue: page.Continue}
	}
}

// inform starts an informer, and returns a function that waits until it has every acknowledged
// object, and no other.
func (o *objects) inform(t *testing.T) (converge func()) {
	client := o.server.core.RESTClient()
	source := cache.NewListWatchFromClient(client, "configmaps", namespace, fields.Everything())
	informer := cache.NewSharedInformer(source, &v1.ConfigMap{}, 0)
	go informer.RunWithContext(t.Context())
	return func() {
		t.Helper()
		until(t, func() error {
			found := state{}
			for _, object := range informer.GetStore().List() {
				found.add(object.(*v1.ConfigMap))
			}
			return o.expected().compare(found)
		})
	}
}

// A load creates one object after the other.
type load struct {
	written  atomic.Int64
	stopping atomic.Bool
	ended    chan error
	// The longest time that a write took, with its repetitions.
	longest time.Duration
}

func (o *objects) startLoad(t *testing.T, group string) *load {
	l, ctx := &load{ended: make(chan error, 1)}, t.Context()
	go func() {
		var err error
		for ; err == nil && !l.stopping.Load(); time.Sleep(20 * time.Millisecond) {
			began := time.Now()
			if err = o.create(ctx, group, int(l.written.Load()), 1000); err == nil {
				l.longest = max(l.longest, time.Since(began))
				l.written.Add(1)
			}
		}
		l.ended <- err
	}()
	return l
}

// advance waits for more acknowledged writes.
func (l *load) advance(t *testing.T) {
	t.Helper()
	wanted := l.written.Load() + 50
	until(t, func() error {
		if written := l.written.Load(); written < wanted {
			return fmt.Errorf("the load stands still at %d writes", written)
		}
		return nil
	})
}

func (l *load) stop(t *testing.T) {
	l.stopping.Store(true)
	check(t, <-l.ended)
	t.Logf("%d writes; the longest took %v", l.written.Load(), l.longest.Round(time.Millisecond))
}
