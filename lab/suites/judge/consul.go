package main

import (
	"context"
	"math/rand"
	"net/http"
	"strings"

	consulapi "github.com/hashicorp/consul/api"

	"jangada/tests/testbed"
)

var consul = api{
	command:     consulCommand,
	metricsPort: "2379",
	load:        consulLoad,
	checks:      []func(*history, *verdict){checkRegisters},
	controls:    registerControls,
	required:    registerCounts,
}

func consulCommand(m *testbed.Host, all []*testbed.Host) []string {
	url := func(m *testbed.Host, port string) string { return "http://" + m.IP + ":" + port }
	var cluster []string
	for _, other := range all {
		cluster = append(cluster, other.Name+"="+url(other, "2380"))
	}

	return []string{
		*server, "server", "--name", m.Name, "--data-dir", m.Folder + "/data",
		"--listen-client-urls", url(m, "2379"), "--advertise-client-urls", url(m, "2379"),
		"--listen-peer-urls", url(m, "2380"), "--initial-advertise-peer-urls", url(m, "2380"),
		"--initial-cluster", strings.Join(cluster, ","), "--listen-consul-urls", url(m, "8500"),
	}
}

func consulLoad(ctx context.Context, t *trial) {
	t.useRegistersOverHTTP(ctx, func(m *testbed.Host, web *http.Client) client {
		return consulClient{consulKV(m, web), t.staleReads}
	})
}

func consulKV(m *testbed.Host, web *http.Client) *consulapi.KV {
	config := &consulapi.Config{Address: m.IP + ":8500", HttpClient: web}
	return must(consulapi.NewClient(config)).KV()
}

type consulClient struct {
	kv         *consulapi.KV
	staleReads bool
}

func (c consulClient) read(key string) (string, int64, error) {
	// Jangada promises that the default mode is linearizable too.
	options := consulapi.QueryOptions{RequireConsistent: rand.Intn(2) == 0}
	if c.staleReads {
		options = consulapi.QueryOptions{AllowStale: true}
	}

	pair, _, err := c.kv.Get(key, &options)
	if pair == nil {
		return "", 0, err
	}
	return string(pair.Value), int64(pair.ModifyIndex), err
}

func (c consulClient) write(key, value string) error {
	_, err := c.kv.Put(&consulapi.KVPair{Key: key, Value: []byte(value)}, nil)
	return err
}

func (c consulClient) swap(key, value string, version int64) (bool, error) {
	pair := consulapi.KVPair{Key: key, Value: []byte(value), ModifyIndex: uint64(version)}
	swapped, _, err := c.kv.CAS(&pair, nil)
	return swapped, err
}
