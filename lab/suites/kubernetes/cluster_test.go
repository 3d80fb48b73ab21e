package kubernetes

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"errors"
	"fmt"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"
)

// The hosts of the members, in the order of their names.
var (
	etcdHosts    = []string{"127.0.1.1", "127.0.1.2", "127.0.1.3"}
	jangadaHosts = []string{"127.0.2.1", "127.0.2.2", "127.0.2.3"}
)

// A pki is a folder with the certificates of etcd and its clients, under kubeadm's file names.
type pki struct {
	folder    string
	authority *x509.Certificate
	key       *ecdsa.PrivateKey
	client    *http.Client
}

func newPKI(t *testing.T) *pki {
	p := &pki{folder: t.TempDir()}
	check(t, os.Mkdir(p.path("etcd"), 0o700))
	p.issue(t, "etcd/ca")
	p.issue(t, "apiserver-etcd-client")
	client := p.path("apiserver-etcd-client")
	pair, err := tls.LoadX509KeyPair(client+".crt", client+".key")
	check(t, err)
	config := &tls.Config{RootCAs: x509.NewCertPool(), Certificates: []tls.Certificate{pair}}
	config.RootCAs.AddCert(p.authority)
	p.client = &http.Client{Timeout: patience, Transport: &http.Transport{TLSClientConfig: config}}
	return p
}

func (p *pki) path(name string) string { return filepath.Join(p.folder, name) }

// issue writes NAME.crt and NAME.key. The first certificate is the authority of the later ones.
func (p *pki) issue(t *testing.T, name string, hosts ...string) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	check(t, err)
	template := &x509.Certificate{
		Subject:     pkix.Name{CommonName: filepath.Base(name)},
		NotBefore:   time.Now().Add(-time.Hour),
		NotAfter:    time.Now().AddDate(1, 0, 0),
		KeyUsage:    x509.KeyUsageDigitalSignature,
		ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth},
	}
	for _, host := range hosts {
		template.IPAddresses = append(template.IPAddresses, net.ParseIP(host))
	}
	if p.authority == nil {
		template.IsCA, template.BasicConstraintsValid = true, true
		template.KeyUsage, template.ExtKeyUsage = x509.KeyUsageCertSign, nil
		p.authority, p.key = template, key
	}
	certificate, err := x509.CreateCertificate(
		rand.Reader,
		template,
		p.authority,
		key.Public(),
		p.key,
	)
	check(t, err)
	if template.IsCA {
		p.authority, err = x509.ParseCertificate(certificate)
		check(t, err)
	}
	secret, err := x509.MarshalECPrivateKey(key)
	check(t, err)
	write := func(ending, kind string, content []byte) {
		text := pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: content})
		check(t, os.WriteFile(p.path(name+ending), text, 0o600))
	}
	write(".crt", "CERTIFICATE", certificate)
	write(".key", "EC PRIVATE KEY", secret)
}

type member struct {
	name, dataDir string
	// As host:port.
	clientAddress, peerAddress string
	*process
}

func (m *member) clientURL() string { return "https://" + m.clientAddress }
func (m *member) peerURL() string   { return "https://" + m.peerAddress }

// A cluster is three members of etcd or Jangada, with TLS and client certificates on both ports.
type cluster struct {
	program []string
	pki     *pki
	members []*member
}

// newCluster starts nothing. Each certificate names its member's host and `otherHosts`.
func newCluster(t *testing.T, p *pki, program, hosts []string, otherHosts ...string) *cluster {
	c := &cluster{program: program, pki: p}
	for number, host := range hosts {
		name := fmt.Sprint(program[0], "-", number)
		// Connections between loopback addresses come from 127.0.0.1, and peers check that.
		p.issue(t, "etcd/"+name, append([]string{host, "127.0.0.1"}, otherHosts...)...)
		c.members = append(c.members, &member{
			name: name, dataDir: filepath.Join(t.TempDir(), "data"),
			clientAddress: freeAddress(host), peerAddress: freeAddress(host),
		})
	}
	return c
}

func (c *cluster) join(describe func(*member) string) string {
	var all []string
	for _, m := range c.members {
		all = append(all, describe(m))
	}
	return strings.Join(all, ",")
}

func (c *cluster) endpoints() string { return c.join((*member).clientURL) }

func (c *cluster) initialCluster() string {
	return c.join(func(m *member) string { return m.name + "=" + m.peerURL() })
}

func (c *cluster) startMember(t *testing.T, m *member) {
	command := exec.Command(c.program[0], c.program[1:]...)
	command.Args = append(command.Args,
		"--name="+m.name, "--data-dir="+m.dataDir, "--initial-cluster="+c.initialCluster(),
		"--listen-client-urls="+m.clientURL(), "--advertise-client-urls="+m.clientURL(),
		"--listen-peer-urls="+m.peerURL(), "--initial-advertise-peer-urls="+m.peerURL(),
		"--watch-progress-notify-interval=5s")
	own := c.pki.path("etcd/" + m.name)
	for _, port := range []string{"--", "--peer-"} {
		command.Args = append(command.Args,
			port+"cert-file="+own+".crt", port+"key-file="+own+".key",
			port+"trusted-ca-file="+c.pki.path("etcd/ca.crt"), port+"client-cert-auth")
	}
	m.process = start(t, m.name, command)
}

func (c *cluster) start(t *testing.T) {
	for _, m := range c.members {
		c.startMember(t, m)
	}
	c.awaitHealth(t)
}

func (c *cluster) awaitHealth(t *testing.T) {
	t.Helper()
	for _, m := range c.members {
		until(t, func() error {
			if !m.isRunning() {
				t.Fatalf("%s has ended", m.name)
			}
			_, err := get(c.pki.client, m.clientURL()+"/health")
			return err
		})
	}
}

// metric adds up the samples of all running members.
func (c *cluster) metric(t *testing.T, name string, labels ...string) (sum float64) {
	t.Helper()
	for _, m := range c.members {
		if m.isRunning() {
			sum += metric(t, c.pki.client, m.clientURL(), name, labels...)
		}
	}
	return sum
}

func (c *cluster) leader(t *testing.T) (leader *member) {
	until(t, func() error {
		for _, leader = range c.members {
			if metric(t, c.pki.client, leader.clientURL(), "etcd_server_is_leader") == 1 {
				return nil
			}
		}
		return errors.New("there is no leader")
	})
	return leader
}
