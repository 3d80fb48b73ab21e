// A host of many Raft groups on dragonboat, for `jangada bench groups --dragonboat PROGRAM`.
//
//	go build -C lab/bench/dragonboat -o "$PWD/target/dragonboat-host" .
//
// The benchmark starts three of these as PROGRAM ID GROUPS BASE_PORT DIRECTORY. A host answers each
// line of JSON on its input with one on its output, and exits at the end of its input.
// lab/bench/src/groups/protocol.rs describes the requests.
package main

import (
	"context"
	"crypto/rand"
	"encoding/binary"
	"encoding/json"
	"fmt"
	"io"
	"math/bits"
	"os"
	"strconv"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/lni/dragonboat/v4"
	"github.com/lni/dragonboat/v4/config"
	"github.com/lni/dragonboat/v4/logger"
	sm "github.com/lni/dragonboat/v4/statemachine"
)

const (
	hostCount = 3
	// The pause before a host looks again for the leader of a group.
	pollInterval = time.Millisecond
	// The pause before a failed request is repeated.
	retryPause = 10 * time.Millisecond
	// Dragonboat needs a deadline for each request. A read that is lost during an election is
	// repeated after this time.
	readTimeout = time.Second
	// The deadline that many writes of a client share, since a timer for each would count against
	// dragonboat. The client takes a new one after half of it.
	writeTimeout = time.Minute
	// The leading bits of a latency that are kept, which bounds its error to 1.6 %.
	latencyBits = 7
)

type request struct {
	Request      string `json:"request"`
	Without      uint64 `json:"without"`
	Clients      int    `json:"clients"`
	FirstGroup   int    `json:"first_group"`
	Groups       int    `json:"groups"`
	CommandBytes int    `json:"command_bytes"`
}

type reply struct {
	CPU       int64       `json:"cpu_us"`
	Writes    uint64      `json:"writes"`
	Failures  uint64      `json:"failures"`
	Clients   int         `json:"clients"`
	Leaders   int         `json:"leaders"`
	Latencies [][2]uint64 `json:"latencies,omitempty"`
}

// counter is the state machine of each group.
type counter struct{ count uint64 }

func (c *counter) Update(sm.Entry) (sm.Result, error) {
	c.count++
	return sm.Result{Value: c.count}, nil
}

func (c *counter) Lookup(any) (any, error) { return c.count, nil }

func (c *counter) SaveSnapshot(w io.Writer, _ sm.ISnapshotFileCollection, _ <-chan struct{}) error {
	return binary.Write(w, binary.LittleEndian, c.count)
}

func (c *counter) RecoverFromSnapshot(r io.Reader, _ []sm.SnapshotFile, _ <-chan struct{}) error {
	return binary.Read(r, binary.LittleEndian, &c.count)
}

func (c *counter) Close() error { return nil }

// host has one member of each group. The groups' IDs count from 1.
type host struct {
	*dragonboat.NodeHost
	id, groups       uint64
	writes, failures atomic.Uint64
	isStopped        atomic.Bool
	clients          sync.WaitGroup
	// The counts of latencies in microseconds, by their dropped bits and their leading bits.
	latencies [64][1 << latencyBits]atomic.Uint64
}

func main() {
	if len(os.Args) != 5 {
		check(fmt.Errorf("this is no command of its own; pass its path to " +
			"'jangada bench groups --dragonboat'"))
	}
	number := func(at int) uint64 {
		value, err := strconv.ParseUint(os.Args[at], 10, 64)
		check(err)
		return value
	}
	h := start(number(1), number(2), number(3), os.Args[4])
	input, output := json.NewDecoder(os.Stdin), json.NewEncoder(os.Stdout)
	for {
		var next request
		err := input.Decode(&next)
		if err == io.EOF {
			return
		}
		check(err)
		check(output.Encode(h.serve(next)))
	}
}

func start(id, groups, basePort uint64, directory string) *host {
	for _, name := range []string{"raft", "rsm", "transport", "dragonboat", "logdb", "config",
		"pebblekv", "settings", "server", "utils", "registry"} {
		logger.GetLogger(name).SetLevel(logger.CRITICAL)
	}
	members := map[uint64]string{}
	for member := uint64(1); member <= hostCount; member++ {
		members[member] = fmt.Sprintf("127.0.0.1:%d", basePort+member-1)
	}
	// One step worker and one log, so that all groups share a sync, as in Jangada. The default of
	// 16 logs reserves gigabytes of disk.
	expert := config.ExpertConfig{
		LogDB: config.GetDefaultLogDBConfig(),
		Engine: config.EngineConfig{
			ExecShards: 1, CommitShards: 1, ApplyShards: 1, SnapshotShards: 2, CloseShards: 1,
		},
	}
	expert.LogDB.Shards = 1
	node, err := dragonboat.NewNodeHost(config.NodeHostConfig{
		NodeHostDir: directory, RTTMillisecond: 100, RaftAddress: members[id], Expert: expert,
	})
	check(err)
	newCounter := func(uint64, uint64) sm.IStateMachine { return &counter{} }
	for group := uint64(1); group <= groups; group++ {
		// Jangada's defaults: a heartbeat every 100 ms, and an election after 1 to 2 s.
		check(node.StartReplica(members, false, newCounter, config.Config{
			ShardID: group, ReplicaID: id, HeartbeatRTT: 1, ElectionRTT: 10,
			CheckQuorum: true, PreVote: true,
		}))
	}
	return &host{NodeHost: node, id: id, groups: groups}
}

func (h *host) serve(next request) (result reply) {
	switch next.Request {
	case "create", "count": // Dragonboat creates its groups when it first starts them.
	case "read":
		h.awaitLeaders(0)
		h.readAll()
	case "elect":
		h.awaitLeaders(next.Without)
	case "leaders":
		for group := uint64(1); group <= h.groups; group++ {
			if h.leader(group) == h.id {
				result.Leaders++
			}
		}
	case "start":
		h.isStopped.Store(false)
		for number := range next.Clients {
			group := uint64(1 + next.FirstGroup + number%next.Groups)
			if h.leader(group) == h.id {
				result.Clients++
				h.clients.Go(func() { h.write(group, next.CommandBytes) })
			}
		}
	case "stop":
		h.isStopped.Store(true)
		h.clients.Wait()
	case "latencies":
		result.Latencies = h.takeLatencies()
	default:
		check(fmt.Errorf("the request %q is only for hosts of Jangada", next.Request))
	}
	var usage syscall.Rusage
	check(syscall.Getrusage(syscall.RUSAGE_SELF, &usage))
	result.CPU = (usage.Utime.Nano() + usage.Stime.Nano()) / 1000
	result.Writes, result.Failures = h.writes.Load(), h.failures.Load()
	return result
}

// leader returns 0 if the group has no known leader.
func (h *host) leader(group uint64) uint64 {
	leader, _, isKnown, err := h.GetLeaderID(group)
	if err != nil || !isKnown {
		return 0
	}
	return leader
}

func (h *host) awaitLeaders(without uint64) {
	for group := uint64(1); group <= h.groups; {
		if leader := h.leader(group); leader == 0 || leader == without {
			time.Sleep(pollInterval)
		} else {
			group++
		}
	}
}

func (h *host) readAll() {
	var readers sync.WaitGroup
	for group := uint64(1); group <= h.groups; group++ {
		readers.Go(func() {
			for {
				ctx, cancel := context.WithTimeout(context.Background(), readTimeout)
				_, err := h.SyncRead(ctx, group, nil)
				cancel()
				if err == nil {
					return
				}
				time.Sleep(retryPause)
			}
		})
	}
	readers.Wait()
}

// write is one client, which proposes one command after the other.
func (h *host) write(group uint64, commandBytes int) {
	session, command := h.GetNoOPSession(group), make([]byte, commandBytes)
	rand.Read(command)
	for !h.isStopped.Load() {
		ctx, cancel := context.WithTimeout(context.Background(), writeTimeout)
		began := time.Now()
		for renewal := began.Add(writeTimeout / 2); began.Before(renewal) && !h.isStopped.Load(); {
			_, err := h.SyncPropose(ctx, session, command)
			if err != nil {
				h.failures.Add(1)
				time.Sleep(retryPause)
			}
			now := time.Now()
			if err == nil {
				h.writes.Add(1)
				microseconds := uint64(now.Sub(began).Microseconds())
				dropped := max(bits.Len64(microseconds)-latencyBits, 0)
				h.latencies[dropped][microseconds>>dropped].Add(1)
			}
			began = now
		}
		cancel()
	}
}

func (h *host) takeLatencies() (taken [][2]uint64) {
	for dropped := range h.latencies {
		for leading := range h.latencies[dropped] {
			if count := h.latencies[dropped][leading].Swap(0); count > 0 {
				taken = append(taken, [2]uint64{uint64(leading) << dropped, count})
			}
		}
	}
	return taken
}

func check(err error) {
	if err != nil {
		fmt.Fprintln(os.Stderr, "dragonboat host:", err)
		os.Exit(1)
	}
}
