// Package embed starts a Jangada process where Kubernetes' storage tests ask for an embedded etcd.
//
// It takes the place of etcd's package of that name (see ../../go.mod), so the tests run unchanged,
// and no etcd server is linked into them. It has only the names that those tests use.
package embed

import (
	"fmt"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync/atomic"
	"syscall"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/transport"
	"go.uber.org/zap"
)

// Config holds the settings that become the server's flags.
type Config struct {
	Name, Dir, InitialCluster             string
	ListenPeerUrls, AdvertisePeerUrls     []url.URL
	ListenClientUrls, AdvertiseClientUrls []url.URL
	ClientTLSInfo                         transport.TLSInfo
	QuotaBackendBytes                     int64
	WatchProgressNotifyInterval           time.Duration

	// These have no effect: Jangada always syncs, and it logs to a file.
	UnsafeNoFsync    bool
	ZapLoggerBuilder *zap.Logger
}

func NewConfig() *Config { return &Config{Name: "default"} }

func NewZapLoggerBuilder(logger *zap.Logger) *zap.Logger { return logger }

func (c *Config) InitialClusterFromName(name string) string {
	return name + "=" + c.AdvertisePeerUrls[0].String()
}

func (c *Config) arguments() []string {
	arguments := []string{
		"server",
		"--name=" + c.Name,
		"--data-dir=" + filepath.Join(c.Dir, "data"),
		"--initial-cluster=" + c.InitialCluster,
		"--listen-peer-urls=" + strings.Join(texts(c.ListenPeerUrls), ","),
		"--initial-advertise-peer-urls=" + strings.Join(texts(c.AdvertisePeerUrls), ","),
		"--listen-client-urls=" + strings.Join(texts(c.ListenClientUrls), ","),
		"--advertise-client-urls=" + strings.Join(texts(c.AdvertiseClientUrls), ","),
	}
	if tls := c.ClientTLSInfo; !tls.Empty() {
		arguments = append(arguments, "--cert-file="+tls.CertFile, "--key-file="+tls.KeyFile,
			"--trusted-ca-file="+tls.TrustedCAFile)
	}
	if c.QuotaBackendBytes > 0 {
		arguments = append(arguments, fmt.Sprint("--quota-backend-bytes=", c.QuotaBackendBytes))
	}
	if interval := c.WatchProgressNotifyInterval; interval > 0 {
		arguments = append(arguments, fmt.Sprint("--watch-progress-notify-interval=", interval))
	}
	return arguments
}

func texts(urls []url.URL) (all []string) {
	for _, one := range urls {
		all = append(all, one.String())
	}
	return all
}

// Etcd is a running server.
type Etcd struct {
	// The tests reach some methods through this field.
	Server *Etcd

	config   *Config
	process  *os.Process
	stopping atomic.Bool
	ready    chan struct{}
	exited   chan struct{}
	failure  error
}

// StartEtcd starts the program `jangada` from the PATH.
func StartEtcd(config *Config) (*Etcd, error) {
	log, err := os.Create(filepath.Join(config.Dir, "log"))
	if err != nil {
		return nil, err
	}
	defer log.Close()
	command := exec.Command("jangada", config.arguments()...)
	command.Stderr = log
	command.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	if err := command.Start(); err != nil {
		return nil, err
	}
	e := &Etcd{config: config, process: command.Process}
	e.Server, e.ready, e.exited = e, make(chan struct{}), make(chan struct{})
	go func() {
		if err := command.Wait(); !e.stopping.Load() {
			text, _ := os.ReadFile(log.Name())
			e.failure = fmt.Errorf("jangada has ended by itself (%v):\n%s", err, text)
		}
		close(e.exited)
	}()
	for {
		if text, _ := os.ReadFile(log.Name()); strings.Contains(string(text), "ready to serve") {
			close(e.ready)
			return e, nil
		}
		select {
		case <-e.exited:
			return nil, e.failure
		case <-time.After(5 * time.Millisecond):
		}
	}
}

func (e *Etcd) ReadyNotify() <-chan struct{} { return e.ready }

func (e *Etcd) Cluster() *Etcd { return e }

func (e *Etcd) ClientURLs() []string { return texts(e.config.AdvertiseClientUrls) }

// Err waits for the server's end, and delivers an error unless Close or Stop caused it.
func (e *Etcd) Err() <-chan error {
	<-e.exited
	result := make(chan error, 1)
	result <- e.failure
	return result
}

func (e *Etcd) Stop() { e.Close() }

func (e *Etcd) Close() {
	e.stopping.Store(true)
	e.process.Kill()
	<-e.exited
}
