package main

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"strings"
	"sync/atomic"
	"syscall"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/kubernetes"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"gopkg.in/natefinch/lumberjack.v2"
)

// A restart hides what a process has leaked, and a new disk hides the files that crashes have left
// behind. So each member has one role for the whole run.
const (
	survivor  = iota // is never killed
	restarted        // is killed, and keeps its disk
	replaced         // is killed, and returns with an empty disk
)

var memberNames = []string{survivor: "survivor", restarted: "restarted", replaced: "replaced"}

// The faults, which repeat in this order. The survivor would lead for ever after winning one
// election, so each fault begins with a transfer of the leadership.
var faults = []struct{ victim, leader int }{
	{victim: restarted, leader: restarted},
	{victim: replaced, leader: survivor},
	{victim: restarted, leader: survivor},
	{victim: replaced, leader: replaced},
}

const (
	// The time from one fault to the next. It leaves a new member time to catch up and to serve.
	faultInterval = 30 * time.Second

	// How long a killed member stays down, so that it has missed writes when it returns.
	downtime = 3 * time.Second
)

// With these flags, the log and the backups turn over in about a minute instead of hours or days.
var shortIntervals = []string{
	"--snapshot-catchup-bytes=4MiB",
	"--backup-interval=20s",
	"--backup-continuous-interval=1s",
	"--backup-keep=2",
	"--backup-keep-daily=0",
}

type member struct {
	name, clientURL, peerURL string
	// The client is connected to this member only.
	client *kubernetes.Client
	log    io.Writer
	// The running process, or nil.
	process atomic.Pointer[os.Process]
	exited  chan struct{}
}

func backupDirectory() string       { return inOut("data", "backups") + "/" }
func secretFile() string            { return inOut("data", "secret") }
func (m *member) directory() string { return inOut("data", m.name) }

func (s *soak) addMember(name string) (m *member, err error) {
	clientPort := *port + 2*len(s.members)
	m = &member{
		name:      name,
		clientURL: fmt.Sprint("http://127.0.0.1:", clientPort),
		peerURL:   fmt.Sprint("http://127.0.0.1:", clientPort+1),
		// The newest 10 to 20 MB of messages reach back far enough to explain a failure.
		log: &lumberjack.Logger{Filename: inOut(name + ".log"), MaxSize: 10, MaxBackups: 1},
	}
	s.members = append(s.members, m)
	m.client, err = connect(m)
	return m, err
}

// connect returns the client that Kubernetes uses. It finds a restarted member within a second.
func connect(members ...*member) (*kubernetes.Client, error) {
	eachSecond := backoff.Config{BaseDelay: time.Second, Multiplier: 1, MaxDelay: time.Second}
	reconnect := grpc.ConnectParams{Backoff: eachSecond, MinConnectTimeout: requestTimeout}
	config := clientv3.Config{
		Logger:      zap.NewNop(),
		DialOptions: []grpc.DialOption{grpc.WithConnectParams(reconnect)},
	}
	for _, m := range members {
		config.Endpoints = append(config.Endpoints, m.clientURL)
	}
	return kubernetes.New(config)
}

func (s *soak) startCluster(ctx context.Context) error {
	if err := os.WriteFile(secretFile(), []byte(rand.Text()), 0o600); err != nil {
		return err
	}
	for _, name := range memberNames {
		if _, err := s.addMember(name); err != nil {
			return err
		}
	}
	for _, m := range s.members {
		if err := s.start(m, s.clusterFlags()...); err != nil {
			return err
		}
	}
	order := exec.CommandContext(ctx, *server, "init", "--endpoints="+s.members[0].clientURL,
		"--cluster-secret-file="+secretFile())
	if said, err := order.CombinedOutput(); err != nil {
		return fmt.Errorf("jangada init: %w: %s", err, said)
	}
	return s.awaitHealth(ctx)
}

// clusterFlags lets members join automatically, as in the Helm chart, so that a server with an
// empty disk replaces its former member.
func (s *soak) clusterFlags() []string {
	var peers []string
	for _, m := range s.members {
		peers = append(peers, m.name+"="+m.peerURL)
	}
	return append([]string{
		"--initial-cluster=" + strings.Join(peers, ","),
		"--initial-cluster-state=auto",
		"--cluster-secret-file=" + secretFile(),
		"--backup-url=" + backupDirectory(),
		"--backup-continuous",
	}, shortIntervals...)
}

func (m *member) identityFlags() []string {
	return []string{
		"--name=" + m.name,
		"--data-dir=" + m.directory(),
		"--initial-advertise-peer-urls=" + m.peerURL,
	}
}

// start starts a member's server. The run fails if that exits without being killed.
func (s *soak) start(m *member, flags ...string) error {
	command := exec.Command(*server, "server",
		"--listen-client-urls="+m.clientURL,
		"--advertise-client-urls="+m.clientURL,
		"--listen-peer-urls="+m.peerURL)
	command.Args = append(append(command.Args, m.identityFlags()...), flags...)
	command.Stdout, command.Stderr = m.log, m.log
	command.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL, Setpgid: true}
	if err := command.Start(); err != nil {
		return err
	}

	exited := make(chan struct{})
	m.exited = exited
	m.process.Store(command.Process)
	go func() {
		defer close(exited)
		command.Wait()
		if m.process.Swap(nil) != nil {
			s.fail(fmt.Errorf("the member %q has exited: %v", m.name, command.ProcessState))
		}
	}()
	return nil
}

func (m *member) kill() {
	if process := m.process.Swap(nil); process != nil {
		process.Kill()
		<-m.exited
		fmt.Fprintln(m.log, "--- killed at", time.Now().UTC().Format(time.RFC3339Nano))
	}
}

func (s *soak) killAll() {
	for _, m := range s.members {
		m.kill()
	}
}

// awaitHealth waits until each server is a voter, and answers a linearizable request.
func (s *soak) awaitHealth(ctx context.Context) error {
	return eventually(ctx, "reach three healthy voters", func(ctx context.Context) error {
		for _, m := range s.members {
			list, err := m.client.MemberList(ctx)
			if err != nil {
				return fmt.Errorf("%s: %w", m.name, err)
			}
			if len(list.Members) != len(s.members) {
				return fmt.Errorf("%s lists %d members", m.name, len(list.Members))
			}
			for _, listed := range list.Members {
				if listed.IsLearner {
					return fmt.Errorf("%s is a learner", listed.Name)
				}
			}
		}
		return nil
	})
}

// injectFaults ends only between two faults, so that it leaves a healthy cluster.
func (s *soak) injectFaults(ctx context.Context, end <-chan struct{}) {
	ticker := time.NewTicker(faultInterval)
	defer ticker.Stop()
	for round := 0; ctx.Err() == nil; round++ {
		select {
		case <-end:
			return
		case <-ticker.C:
		}

		fault := faults[round%len(faults)]
		victim, leader := s.members[fault.victim], s.members[fault.leader]
		if err := s.injectFault(ctx, victim, leader); err != nil {
			s.fail(fmt.Errorf("fault %d, of the member %q: %w", round+1, victim.name, err))
		}
	}
}

func (s *soak) injectFault(ctx context.Context, victim, leader *member) error {
	if err := s.transferLeadership(ctx, leader); err != nil {
		return err
	}

	victim.kill()
	counter := "restarts"
	if victim == s.members[replaced] {
		counter = "replacements"
		if err := os.RemoveAll(victim.directory()); err != nil {
			return err
		}
	}
	sleep(ctx, downtime)

	if err := s.start(victim, s.clusterFlags()...); err != nil {
		return err
	}
	if err := s.awaitHealth(ctx); err != nil {
		return err
	}
	s.meter.count(counter)
	return s.checkMembers(ctx)
}

func (s *soak) transferLeadership(ctx context.Context, target *member) error {
	return eventually(ctx, "make "+target.name+" the leader", func(ctx context.Context) error {
		status, err := target.client.Status(ctx, target.clientURL)
		if err != nil || status.Leader == status.Header.MemberId {
			return err
		}

		// Only the leader accepts this request.
		var refusals error
		for _, m := range s.members {
			_, err := m.client.MoveLeader(ctx, status.Header.MemberId)
			if err == nil {
				return nil
			}
			refusals = errors.Join(refusals, err)
		}
		return refusals
	})
}

// restoreAfterTotalLoss kills all members once the backups have this revision, and starts a new
// server from those backups alone.
func (s *soak) restoreAfterTotalLoss(ctx context.Context, revision int64) (*member, error) {
	err := eventually(ctx, "find the last write in the backups", func(ctx context.Context) error {
		return checkBackedUp(ctx, revision)
	})
	if err != nil {
		return nil, err
	}
	s.killAll()

	// Leases go on expiring after the load, and after the restore. So only this revision compares
	// with the cluster's keys, and it must keep its number.
	m, err := s.addMember("restored")
	if err != nil {
		return nil, err
	}
	restore := []string{
		"snapshot", "restore", backupDirectory(),
		fmt.Sprint("--to=", revision),
		"--bump-revision=0",
		"--initial-cluster=" + m.name + "=" + m.peerURL,
	}
	limited, cancel := context.WithTimeout(ctx, patience)
	defer cancel()
	if _, err := runCommand(limited, append(restore, m.identityFlags()...)...); err != nil {
		return nil, err
	}
	return m, s.start(m)
}

func checkBackedUp(ctx context.Context, revision int64) error {
	listing, err := runCommand(ctx, "snapshot", "list", backupDirectory(), "--output=json")
	if err != nil {
		return err
	}
	var chains []struct {
		LastRevision int64 `json:"last_revision"`
	}
	if err := json.Unmarshal(listing, &chains); err != nil {
		return err
	}

	for _, chain := range chains {
		if chain.LastRevision >= revision {
			return nil
		}
	}
	return fmt.Errorf("no backup reaches revision %d: %s", revision, listing)
}

// runCommand returns the standard output of one of the program's commands.
func runCommand(ctx context.Context, arguments ...string) ([]byte, error) {
	var messages strings.Builder
	command := exec.CommandContext(ctx, *server, arguments...)
	command.Stderr = &messages
	output, err := command.Output()
	if err != nil {
		return nil, fmt.Errorf("%v: %w: %s", command, err, &messages)
	}
	return output, nil
}
