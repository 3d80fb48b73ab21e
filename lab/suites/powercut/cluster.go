package main

import (
	"context"
	"fmt"
	"io"
	"math/rand"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/credentials/insecure"
)

// The ext4 systems have few inodes, so that the mode disk can use them up.
var fileSystems = map[string]struct{ mkfs, options string }{
	"ext4": {"mkfs.ext4 -qF -N 2048", "data=ordered,errors=remount-ro,discard"},
	"ext4-writeback": {
		"mkfs.ext4 -qF -N 2048", "data=writeback,noauto_da_alloc,errors=remount-ro,discard",
	},
	"xfs":   {"mkfs.xfs -qf", "discard"},
	"btrfs": {"mkfs.btrfs -qf -m single", "discard=sync"},
}

// A member is a machine: a network and a mount namespace, a disk, and a server.
type member struct {
	c                *cluster
	name, ip, folder string
	holder, server   *exec.Cmd
	exited           chan struct{}
	disk             *disk
	state            string
	logRead          int
	conn             *grpc.ClientConn
	pb.KVClient
	pb.WatchClient
	pb.LeaseClient
	pb.MaintenanceClient
	pb.ClusterClient
}

type cluster struct {
	fs, folder string
	members    []*member
	*history
}

// The number of members so far, which gives each its own address.
var machines int

func newCluster(fs string, size int) *cluster {
	c := &cluster{
		fs:      fs,
		folder:  must(os.MkdirTemp(*out, fmt.Sprintf("%s-%d-", fs, size))),
		history: newHistory(),
	}
	for i := range size {
		machines++
		ip := fmt.Sprint("10.77.0.", machines%250+2)
		m := &member{c: c, name: fmt.Sprint("m", i), ip: ip, state: "new"}
		m.folder = filepath.Join(c.folder, m.name)
		check(os.MkdirAll(m.folder+"/mnt", 0o755))
		m.createNamespaces()
		m.createDisk()
		m.connect()
		c.members = append(c.members, m)
	}
	for _, m := range c.members {
		m.start()
	}
	return c
}

// createNamespaces starts a process that only keeps the namespaces alive, and joins their network
// to the bridge.
func (m *member) createNamespaces() {
	m.holder = exec.Command("sleep", "infinity")
	m.holder.SysProcAttr = &syscall.SysProcAttr{
		Unshareflags: syscall.CLONE_NEWNS | syscall.CLONE_NEWNET,
		Pdeathsig:    syscall.SIGKILL,
	}
	check(m.holder.Start())
	link := fmt.Sprint("v", machines)
	shell(
		fmt.Sprintf("ip link add %s type veth peer name eth0 netns %d", link, m.holder.Process.Pid),
	)
	shell("ip link set " + link + " master br0 up")
	m.must("ip link set lo up && ip addr add " + m.ip + "/24 dev eth0 && ip link set eth0 up")
}

// createDisk serves the file `disk`, and mounts a new file system in it at `mnt`.
func (m *member) createDisk() {
	m.disk = newDisk(*diskSize << 20)
	const options = "fd=3,rootmode=100000,user_id=0,group_id=0"
	mount := m.command("sh", "-c", "touch disk && mount -i -t fuse -o "+options+" powercut disk")
	mount.ExtraFiles = []*os.File{m.disk.fuse}
	check(mount.Run())
	mkfs := fileSystems[m.c.fs].mkfs
	m.must("l=$(losetup -f --show disk) && { " + mkfs + " $l; s=$?; losetup -d $l; exit $s; }")
	m.disk.with(func() { m.disk.unflushed = nil })
	m.mount()
}

// connect makes clients that never repeat a request, and reconnect at once after a restart.
func (m *member) connect() {
	const delay = 50 * time.Millisecond
	m.conn = must(grpc.NewClient(m.ip+":2379",
		grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithNoProxy(),
		grpc.WithDisableRetry(),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(1<<30)),
		grpc.WithConnectParams(grpc.ConnectParams{
			Backoff:           backoff.Config{BaseDelay: delay, Multiplier: 1, MaxDelay: delay},
			MinConnectTimeout: 5 * time.Second,
		})))
	m.KVClient = pb.NewKVClient(m.conn)
	m.WatchClient = pb.NewWatchClient(m.conn)
	m.LeaseClient = pb.NewLeaseClient(m.conn)
	m.MaintenanceClient = pb.NewMaintenanceClient(m.conn)
	m.ClusterClient = pb.NewClusterClient(m.conn)
}

func (c *cluster) close() {
	for _, m := range c.members {
		m.disk.with(func() { m.disk.stalled, m.disk.trigger = false, nil; clear(m.disk.failing) })
		m.sh("fsfreeze -u mnt")
		m.kill()
		m.conn.Close()
		m.sh("umount mnt; umount -l disk")
		m.holder.Process.Kill()
		m.holder.Wait()
	}
}

// command runs in the member's namespaces and folder.
func (m *member) command(words ...string) *exec.Cmd {
	enter := []string{
		"-t",
		fmt.Sprint(m.holder.Process.Pid),
		"-m",
		"-n",
		"sh",
		"-c",
		`cd "$0" && exec "$@"`,
		m.folder,
	}
	command := exec.Command("nsenter", append(enter, words...)...)
	command.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	return command
}

func (m *member) sh(script string) (string, error) {
	said, err := m.command("sh", "-c", script).CombinedOutput()
	return strings.TrimSpace(string(said)), err
}

func (m *member) must(script string) string {
	said, err := m.sh(script)
	if err != nil {
		panic(fmt.Sprintf("%s: %s: %v: %s", m.name, script, err, said))
	}
	return said
}

func (m *member) mount() { m.must("mount -o loop," + fileSystems[m.c.fs].options + " disk mnt") }

func (m *member) start() {
	var all []string
	for _, other := range m.c.members {
		all = append(all, other.name+"="+other.peerURL())
	}
	client := "http://" + m.ip + ":2379"
	words := []string{
		*server, "server", "--name", m.name, "--data-dir", m.folder + "/mnt/data",
		"--listen-client-urls", client, "--advertise-client-urls", client,
		"--listen-peer-urls", m.peerURL(), "--initial-advertise-peer-urls", m.peerURL(),
		"--initial-cluster", strings.Join(all, ","), "--initial-cluster-state", m.state,
		// Small limits, so that values are read from the disk, and members need snapshots.
		"--memory-budget=67108864", "--snapshot-catchup-bytes=1048576",
	}
	log := must(os.OpenFile(m.folder+"/log", os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o644))
	defer log.Close()
	fmt.Fprintln(log, "--- start at", time.Now().Format("15:04:05.000"))
	process, exited := m.command(append(words, strings.Fields(*more)...)...), make(chan struct{})
	process.Stdout, process.Stderr = log, log
	check(process.Start())
	m.server, m.exited = process, exited
	go func() { process.Wait(); close(exited) }()
}

func (m *member) peerURL() string { return "http://" + m.ip + ":2380" }

func (m *member) runs() bool {
	select {
	case <-m.exited:
		return false
	default:
		return true
	}
}

func (m *member) signal(s syscall.Signal) { m.server.Process.Signal(s) }
func (m *member) kill()                   { m.signal(syscall.SIGKILL); <-m.exited }

// newLog returns the lines since the last call.
func (m *member) newLog() []string {
	all := must(os.ReadFile(m.folder + "/log"))
	from := m.logRead
	m.logRead = len(all)
	return strings.Split(string(all[from:]), "\n")
}

func (m *member) lastLogLine() string {
	lines := strings.Split(strings.TrimSpace(string(must(os.ReadFile(m.folder+"/log")))), "\n")
	return fmt.Sprintf("%.400s", lines[len(lines)-1])
}

func (m *member) status() *pb.StatusResponse {
	status, _ := m.Status(within(2*time.Second), &pb.StatusRequest{})
	return status
}

var web = &http.Client{
	Timeout:   10 * time.Second,
	Transport: &http.Transport{DisableKeepAlives: true},
}

func (m *member) probe(path string) string {
	r, err := web.Get("http://" + m.ip + ":2379" + path)
	if err != nil {
		return "no answer"
	}
	r.Body.Close()
	return fmt.Sprint(r.StatusCode)
}

// metric returns the first metric whose name ends like this, or 0.
func (m *member) metric(ending string) (value float64) {
	r, err := web.Get("http://" + m.ip + ":2379/metrics")
	if err != nil {
		return 0
	}
	defer r.Body.Close()
	all, _ := io.ReadAll(r.Body)
	sample := regexp.MustCompile(`(?m)^\w*` + ending + `(?:\{.*\})? (\S+)$`)
	if found := sample.FindSubmatch(all); found != nil {
		fmt.Sscan(string(found[1]), &value)
	}
	return value
}

// written returns the bytes that the server has written to this kind of file since its start.
func (m *member) written(file string) float64 {
	return m.metric(`disk_written_bytes_total\{file="` + file + `"\}`)
}

// leaderFirst returns the leader, and then the others in any order.
func (c *cluster) leaderFirst() []*member {
	members := c.shuffled()
	for range 20 {
		for i, m := range members {
			if s := m.status(); s != nil && s.Leader == s.Header.MemberId {
				members[0], members[i] = m, members[0]
				return members
			}
		}
		time.Sleep(200 * time.Millisecond)
	}
	return members
}

func (c *cluster) shuffled() []*member {
	members := append([]*member(nil), c.members...)
	rand.Shuffle(len(members), func(i, j int) { members[i], members[j] = members[j], members[i] })
	return members
}

func within(d time.Duration) context.Context {
	ctx, cancel := context.WithTimeout(context.Background(), d)
	time.AfterFunc(d, cancel)
	return ctx
}

func shell(script string) {
	if said, err := exec.Command("sh", "-c", script).CombinedOutput(); err != nil {
		panic(fmt.Sprintf("%s: %v: %s", script, err, said))
	}
}

func check(err error) {
	if err != nil {
		panic(err)
	}
}

func must[T any](value T, err error) T { check(err); return value }
