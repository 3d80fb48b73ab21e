package main

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log"
	"net/http"
	"os"
	"os/exec"
	"strings"
	"time"

	"github.com/go-zookeeper/zk"
	consulapi "github.com/hashicorp/consul/api"

	"jangada/tests/testbed"
)

var (
	etcd = api{metricsPort: "2379", load: etcdLoad, checks: consul.checks}

	etcdFront   = storeFront(etcd, etcdPut, etcdContents)
	consulFront = storeFront(consul, consulPut, consulContents)

	zookeeperFront = front{
		api:       zookeeper,
		commandOf: zookeeperCommandOf,
		put:       zookeeperPut,
		contents:  zookeeperContents,
		// This server always keeps the last 64 MiB of its log.
		shortenLog: func(u *upgrade) { u.fillLog(80) },
		replace:    func(u *upgrade, m *testbed.Host, b build) { u.startEmpty(m, b, "jangada") },
		snapshots:  snapshotsSinceStart,
		isServer:   true,
		backUp:     zookeeperBackUp,
		restore:    zookeeperRestore,
	}
)

// storeFront returns one of the two APIs of `jangada server`.
func storeFront(
	a api,
	put func(*testbed.Host, string, string) error,
	contents func(*testbed.Host) (map[string]string, error),
) front {
	return front{
		api:        a,
		commandOf:  storeCommandOf,
		init:       storeInit,
		put:        put,
		contents:   contents,
		shortenLog: func(u *upgrade) { u.fillLog(12) },
		replace:    func(u *upgrade, m *testbed.Host, b build) { u.startEmpty(m, b, "data") },
		snapshots:  snapshotsSinceStart,
		isServer:   true,
		backUp:     storeBackUp,
		restore:    storeRestore,
	}
}

// fillLog writes about so many megabytes, and waits until each member has purged some of them.
func (u *upgrade) fillLog(megabytes int) {
	// Consul's API takes no larger value, and does not log a put that changes nothing.
	const valueBytes, valuesPerMegabyte = 500_000, 2
	padding := strings.Repeat("x", valueBytes)

	// The members take turns, so that none falls behind and needs a snapshot.
	for i := range megabytes * valuesPerMegabyte {
		u.mustPut(u.members[i%len(u.members)], "ballast", padding+uniqueValue())
	}
	for _, m := range u.members {
		u.mustPut(m, "ballast", "")
	}

	for _, m := range u.members {
		u.mustAwait(m.Name+" to purge its log", func() bool {
			return u.metric(m, "jangada_wal_retained_bytes") < (megabytes-1)*1_000_000
		})
	}
}

// startEmpty starts a server without its data. The leader replaces its member automatically.
func (u *upgrade) startEmpty(m *testbed.Host, b build, dataDirectory string) {
	check(os.RemoveAll(m.Folder + "/" + dataDirectory))
	u.start(m, b)

	// Until the new member votes, the cluster cannot spare another.
	u.mustAwait(m.Name+" to vote", func() bool {
		return u.hasLeader(m) && u.metric(m, "etcd_server_is_learner") == 0 &&
			u.metric(m, "jangada_membership_changing") == 0
	})
}

func snapshotsSinceStart(u *upgrade, m *testbed.Host) int {
	return u.metric(m, "jangada_snapshots_installed_total")
}

func storeCommandOf(b build, m *testbed.Host, all []*testbed.Host) []string {
	secret := m.Folder + "/secret"
	check(os.WriteFile(secret, []byte("the secret of a test cluster"), 0o600))

	words := append(consulCommand(m, all), "--snapshot-catchup-bytes=4MiB",
		"--initial-cluster-state=auto", "--cluster-secret-file", secret)
	words[0] = b.server
	if b.holdsVersion {
		words = append(words, "--hold-cluster-version")
	}
	return words
}

func storeInit(b build, m *testbed.Host) error {
	// A build without this command begins a cluster without it.
	if exec.Command(b.server, "init", "--help").Run() != nil {
		return nil
	}
	order := exec.Command(b.server, "init", "--endpoints", m.IP+":2379",
		"--cluster-secret-file", m.Folder+"/secret")
	if said, err := order.CombinedOutput(); err != nil {
		return fmt.Errorf("%w: %s", err, said)
	}
	return nil
}

func storeBackUp(b build, m *testbed.Host, file string) error {
	save := exec.Command(b.server, "--endpoints", m.IP+":2379", "snapshot", "save", file)
	if said, err := save.CombinedOutput(); err != nil {
		return fmt.Errorf("%w: %s", err, said)
	}
	return nil
}

func storeRestore(b build, m *testbed.Host, file string) {
	m.Start(append(storeCommandOf(b, m, []*testbed.Host{m}), "--restore-from", file)...)
}

// operator is the client for all requests besides the load.
var operator = &http.Client{Timeout: 15 * time.Second, Transport: web.Transport}

// post sends a request in JSON, and decodes the response.
func post(web *http.Client, url string, request, response any) error {
	reply, err := web.Post(url, "application/json", bytes.NewReader(must(json.Marshal(request))))
	if err != nil {
		return err
	}
	body, err := bodyOf(reply)
	if err != nil {
		return err
	}
	return json.Unmarshal(body, response)
}

func bodyOf(reply *http.Response) ([]byte, error) {
	defer reply.Body.Close()
	body, err := io.ReadAll(reply.Body)
	if reply.StatusCode != http.StatusOK {
		return nil, fmt.Errorf("%s: %s", reply.Status, body)
	}
	return body, err
}

type object = map[string]any

// An etcdClient speaks to etcd's JSON gateway.
type etcdClient struct {
	member *testbed.Host
	web    *http.Client
}

type etcdResponse struct {
	Succeeded bool
	Kvs       []struct {
		Key, Value  []byte
		ModRevision int64 `json:"mod_revision,string"`
	}
}

func etcdLoad(ctx context.Context, t *trial) {
	t.useRegistersOverHTTP(ctx, func(m *testbed.Host, web *http.Client) client {
		return etcdClient{m, web}
	})
}

func (c etcdClient) call(method string, request object) (response etcdResponse, err error) {
	err = post(c.web, "http://"+c.member.IP+":2379/v3/kv/"+method, request, &response)
	return response, err
}

func (c etcdClient) read(key string) (string, int64, error) {
	response, err := c.call("range", object{"key": []byte(key)})
	if len(response.Kvs) == 0 {
		return "", 0, err
	}
	return string(response.Kvs[0].Value), response.Kvs[0].ModRevision, err
}

func (c etcdClient) write(key, value string) error {
	_, err := c.call("put", object{"key": []byte(key), "value": []byte(value)})
	return err
}

func (c etcdClient) swap(key, value string, version int64) (bool, error) {
	response, err := c.call("txn", object{
		"compare": []object{{"key": []byte(key), "target": "MOD", "mod_revision": version}},
		"success": []object{{"request_put": object{"key": []byte(key), "value": []byte(value)}}},
	})
	return response.Succeeded, err
}

func etcdPut(m *testbed.Host, key, value string) error {
	return etcdClient{m, operator}.write(key, value)
}

func etcdContents(m *testbed.Host) (map[string]string, error) {
	allKeys := object{"key": []byte{0}, "range_end": []byte{0}, "serializable": true}
	response, err := etcdClient{m, operator}.call("range", allKeys)
	contents := map[string]string{}
	for _, pair := range response.Kvs {
		contents[string(pair.Key)] = string(pair.Value)
	}
	return contents, err
}

func consulPut(m *testbed.Host, key, value string) error {
	return consulClient{kv: consulKV(m, operator)}.write(key, value)
}

func consulContents(m *testbed.Host) (map[string]string, error) {
	pairs, _, err := consulKV(m, operator).List("", &consulapi.QueryOptions{AllowStale: true})
	contents := map[string]string{}
	for _, pair := range pairs {
		contents[pair.Key] = string(pair.Value)
	}
	return contents, err
}

// The super user may download a snapshot.
const superUser, superPassword = "super", "password"

func zookeeperCommandOf(b build, m *testbed.Host, all []*testbed.Host) []string {
	words := zookeeperCommand(m, all)
	words[0] = b.server

	config := string(must(os.ReadFile(m.Folder + "/zoo.cfg")))
	super := zk.DigestACL(zk.PermAll, superUser, superPassword)[0].ID
	config += "DigestAuthenticationProvider.superDigest=" + super + "\n"
	if b.holdsVersion {
		config += "jangada.holdClusterVersion=true\n"
	}
	check(os.WriteFile(m.Folder+"/zoo.cfg", []byte(config), 0o644))
	return words
}

// connectOperator opens a session that is no part of the history.
func connectOperator(m *testbed.Host) *zk.Conn {
	quiet := zk.WithLogger(log.New(io.Discard, "", 0))
	conn, _, err := zk.Connect([]string{m.IP + ":2181"}, longTimeout, quiet)
	check(err)
	return conn
}

func zookeeperPut(m *testbed.Host, key, value string) error {
	conn := connectOperator(m)
	defer conn.Close()

	const anyVersion = -1
	_, err := conn.Set("/"+key, []byte(value), anyVersion)
	if errors.Is(err, zk.ErrNoNode) {
		_, err = conn.Create("/"+key, []byte(value), zk.FlagPersistent, everyone)
	}
	return err
}

// zookeeperContents returns the nodes below the root, and the names of their children.
func zookeeperContents(m *testbed.Host) (map[string]string, error) {
	conn := connectOperator(m)
	defer conn.Close()
	names, _, err := conn.Children("/")
	if err != nil {
		return nil, err
	}

	contents := map[string]string{}
	for _, name := range names {
		value, _, valueErr := conn.Get("/" + name)
		children, _, childrenErr := conn.Children("/" + name)
		if err := errors.Join(valueErr, childrenErr); err != nil {
			return nil, err
		}

		contents[name] = string(value)
		for _, child := range children {
			contents[name+"/"+child] = ""
		}
	}
	return contents, nil
}

func zookeeperBackUp(_ build, m *testbed.Host, file string) error {
	request := must(http.NewRequest("GET", "http://"+m.IP+":8080/commands/snapshot", nil))
	request.Header.Set("Authorization", "digest "+superUser+":"+superPassword)
	reply, err := operator.Do(request)
	if err != nil {
		return err
	}
	snapshot, err := bodyOf(reply)
	if err != nil {
		return err
	}
	return os.WriteFile(file, snapshot, 0o600)
}

func zookeeperRestore(b build, m *testbed.Host, file string) {
	m.Start(append(zookeeperCommandOf(b, m, []*testbed.Host{m}), "--restore-from", file)...)
}
