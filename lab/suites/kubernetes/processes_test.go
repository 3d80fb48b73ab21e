// Package kubernetes tests Jangada under a real Kubernetes API server. See README.md.
package kubernetes

import (
	"bufio"
	"bytes"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"
)

// How long a busy machine may take for anything. No test asserts a shorter time.
const patience = 5 * time.Minute

// The end of each log that a failed test prints.
const logTailBytes = 2000

// A process runs until it is killed or its test ends.
type process struct {
	command *exec.Cmd
	log     string
	exited  chan struct{}
}

func start(t *testing.T, name string, command *exec.Cmd) *process {
	t.Helper()
	log, err := os.Create(filepath.Join(t.TempDir(), "log"))
	check(t, err)
	defer log.Close()
	command.Stdout, command.Stderr = log, log
	// A process group, so that a kill also reaches the children of a shell.
	command.SysProcAttr = &syscall.SysProcAttr{Setpgid: true, Pdeathsig: syscall.SIGKILL}
	check(t, command.Start())
	p := &process{command: command, log: log.Name(), exited: make(chan struct{})}
	go func() {
		command.Wait()
		close(p.exited)
	}()
	t.Cleanup(func() {
		p.kill()
		if text := p.output(); t.Failed() {
			t.Logf("the log of %s ends with:\n%s", name, text[max(0, len(text)-logTailBytes):])
		}
	})
	return p
}

func (p *process) isRunning() bool {
	select {
	case <-p.exited:
		return false
	default:
		return true
	}
}

func (p *process) kill() {
	if p.isRunning() {
		syscall.Kill(-p.command.Process.Pid, syscall.SIGKILL)
		<-p.exited
	}
}

func (p *process) output() string {
	text, _ := os.ReadFile(p.log)
	return string(text)
}

// succeeds waits for the end of the process, and returns its output.
func (p *process) succeeds(t *testing.T) string {
	t.Helper()
	select {
	case <-p.exited:
	case <-time.After(patience):
		t.Fatalf("%v does not end", p.command)
	}
	if !p.command.ProcessState.Success() {
		t.Fatalf("%v: %v", p.command, p.command.ProcessState)
	}
	return p.output()
}

// until waits for a condition, which returns nil once it holds.
func until(t *testing.T, condition func() error) {
	t.Helper()
	for deadline := time.Now().Add(patience); ; time.Sleep(100 * time.Millisecond) {
		err := condition()
		if err == nil {
			return
		}
		if time.Now().After(deadline) {
			t.Fatalf("after %v: %v", patience, err)
		}
	}
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// The ports lie below those that the kernel gives to outgoing connections. PORT sets the first.
var nextPort = 24800

func init() {
	if port, err := strconv.Atoi(os.Getenv("PORT")); err == nil {
		nextPort = port
	}
}

func freeAddress(host string) string {
	for {
		address := net.JoinHostPort(host, strconv.Itoa(nextPort))
		nextPort++
		if listener, err := net.Listen("tcp", address); err == nil {
			listener.Close()
			return address
		}
	}
}

func get(client *http.Client, url string) ([]byte, error) {
	response, err := client.Get(url)
	if err != nil {
		return nil, err
	}
	defer response.Body.Close()
	body, err := io.ReadAll(response.Body)
	if err == nil && response.StatusCode != http.StatusOK {
		err = fmt.Errorf("%s: %s: %s", url, response.Status, body)
	}
	return body, err
}

// metric adds up the samples of a metric that have all the labels, such as `type="a"`.
func metric(t *testing.T, client *http.Client, base, name string, labels ...string) (sum float64) {
	t.Helper()
	body, err := get(client, base+"/metrics")
	check(t, err)
	for lines := bufio.NewScanner(bytes.NewReader(body)); lines.Scan(); {
		line := lines.Text()
		matches := strings.HasPrefix(line, name+" ") || strings.HasPrefix(line, name+"{")
		for _, label := range labels {
			matches = matches && strings.Contains(line, label)
		}
		if matches {
			value, err := strconv.ParseFloat(line[strings.LastIndex(line, " ")+1:], 64)
			check(t, err)
			sum += value
		}
	}
	return sum
}
