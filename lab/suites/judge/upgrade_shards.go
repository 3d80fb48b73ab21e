package main

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"jangada/tests/testbed"
)

// shardsFront is the store of examples/sharded, whose program lies beside `jangada`.
var shardsFront = front{
	api:        api{load: shardsLoad, checks: consul.checks},
	commandOf:  shardsCommandOf,
	put:        shardsPut,
	contents:   shardsContents,
	shortenLog: splitRange,
	replace:    replaceHost,
	snapshots:  rangesFromSnapshots,
}

// A host that has lost its disk returns under a new ID, which is noted here.
var laterIDs = map[*testbed.Host]int{}

func hostID(m *testbed.Host, all []*testbed.Host) int {
	if id, isLater := laterIDs[m]; isLater {
		return id
	}
	return slices.Index(all, m) + 1
}

// A new host is added while the lost one is still listed, so each ID has ports of its own.
func peerAddress(m *testbed.Host, id int) string  { return fmt.Sprint(m.IP, ":", 7000+id) }
func typedAddress(m *testbed.Host, id int) string { return fmt.Sprint(m.IP, ":", 9000+id) }

func another(m *testbed.Host, all []*testbed.Host) *testbed.Host {
	return all[(slices.Index(all, m)+1)%len(all)]
}

// rangeBytes is the size above which a range splits.
const rangeBytes = 16 * keptBytes

func shardsCommandOf(b build, m *testbed.Host, all []*testbed.Host) []string {
	id := hostID(m, all)
	words := []string{
		filepath.Join(filepath.Dir(b.server), "sharded"), "serve", "--id", fmt.Sprint(id),
		"--data-dir", m.Folder + "/data",
		"--address", typedAddress(m, id), "--http", m.IP + ":8000",
		"--range-bytes", fmt.Sprint(rangeBytes), "--round-ms", "250", "--pause-rounds", "4",
	}

	if _, isLater := laterIDs[m]; isLater {
		other := another(m, all)
		join := peerAddress(other, hostID(other, all))
		return append(words, "--peer", peerAddress(m, id), "--join", join)
	}
	var hosts []string
	for i, initial := range all {
		hosts = append(hosts, fmt.Sprint(i+1, "=", peerAddress(initial, i+1)))
	}
	return append(words, "--initial-hosts", strings.Join(hosts, ","))
}

// splitRange makes a second range. Its log begins at the split, so a new replica needs a snapshot.
func splitRange(u *upgrade) {
	m := u.members[0]
	for range rangeBytes / keptBytes {
		u.keep(m, "kept-"+uniqueValue())
	}
	u.mustAwait("a split", func() bool {
		found, err := healthAt(m)
		return err == nil && len(found.Shards[0].Ranges) > 1
	})
}

// replaceHost adds the new host before it removes the lost one. Otherwise the remaining hosts could
// all have the new build, and would raise the version.
func replaceHost(u *upgrade, m *testbed.Host, b build) {
	lost, id := hostID(m, u.members), len(u.members)+len(laterIDs)+1
	laterIDs[m] = id
	other := shardsClient{another(m, u.members), operator}
	check(os.RemoveAll(m.Folder + "/data"))

	u.mustSucceed("a new host", func() error {
		return other.call("add-host", object{"id": id, "peer": peerAddress(m, id)}, new(any))
	})
	u.start(m, b)
	u.mustSucceed("the removal of the lost host", func() error {
		return other.call("remove-host", object{"id": lost}, new(any))
	})
	u.contentsOf(m)
}

// rangesFromSnapshots looks at a host's files, because no metric counts the snapshots of ranges.
// A replica begins with the directory state-1, and each snapshot that it installs has the next.
func rangesFromSnapshots(_ *upgrade, m *testbed.Host) int {
	return len(must(filepath.Glob(m.Folder + "/data/groups/*/state-[2-9]")))
}

type shardsClient struct {
	host *testbed.Host
	web  *http.Client
}

func shardsLoad(ctx context.Context, t *trial) {
	t.useRegistersOverHTTP(ctx, func(m *testbed.Host, web *http.Client) client {
		return shardsClient{m, web}
	})
}

func (c shardsClient) call(name string, request object, response any) error {
	return post(c.web, "http://"+c.host.IP+":8000/"+name, request, response)
}

// The values of registers are unique numbers, so they serve as their own versions.
func (c shardsClient) read(key string) (string, int64, error) {
	var response struct{ Value string }
	err := c.call("get", object{"key": key}, &response)
	version, _ := strconv.ParseInt(response.Value, 10, 64)
	return response.Value, version, err
}

func (c shardsClient) write(key, value string) error {
	return c.call("put", object{"key": key, "value": value}, new(any))
}

func (c shardsClient) swap(key, value string, version int64) (bool, error) {
	request := object{"key": key, "value": value, "expected": nil}
	if version != 0 {
		request["expected"] = fmt.Sprint(version)
	}

	var response struct{ Succeeded bool }
	err := c.call("swap", request, &response)
	return response.Succeeded, err
}

func shardsPut(m *testbed.Host, key, value string) error {
	return shardsClient{m, operator}.write(key, value)
}

type health struct {
	Problems []string
	Shards   []struct{ Ranges []any }
}

func healthAt(m *testbed.Host) (found health, err error) {
	err = shardsClient{m, operator}.call("health", object{}, &found)
	return found, err
}

// shardsContents gets each range from its leader, also if the host's own replica does not run. So
// it fails unless the cluster's health has no problems.
func shardsContents(m *testbed.Host) (map[string]string, error) {
	found, err := healthAt(m)
	if err != nil {
		return nil, err
	}
	if len(found.Problems) > 0 {
		return nil, errors.New(strings.Join(found.Problems, "; "))
	}

	var page struct{ Rows [][2]string }
	err = shardsClient{m, operator}.call("scan", object{}, &page)
	contents := map[string]string{}
	for _, row := range page.Rows {
		contents[row[0]] = row[1]
	}
	return contents, err
}
