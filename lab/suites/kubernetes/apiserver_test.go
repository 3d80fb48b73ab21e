package kubernetes

import (
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"k8s.io/apimachinery/pkg/runtime"
	corev1 "k8s.io/client-go/kubernetes/typed/core/v1"
	"k8s.io/client-go/rest"
)

type apiServer struct {
	config *rest.Config
	http   *http.Client
	core   *corev1.CoreV1Client
	flags  []string
	*process
}

func startAPIServer(t *testing.T, storage *cluster, flags ...string) *apiServer {
	p, folder, address := storage.pki, t.TempDir(), freeAddress("127.0.0.1")
	host, port, _ := net.SplitHostPort(address)
	p.issue(t, "apiserver", host)
	tokens := filepath.Join(folder, "tokens")
	check(t, os.WriteFile(tokens, []byte("secret,admin,1,system:masters\n"), 0o600))
	s := &apiServer{flags: append([]string{
		"--etcd-cafile=" + p.path("etcd/ca.crt"),
		"--etcd-certfile=" + p.path("apiserver-etcd-client.crt"),
		"--etcd-keyfile=" + p.path("apiserver-etcd-client.key"),
		"--bind-address=" + host,
		"--secure-port=" + port,
		// It must not be a loopback address. This one is reserved for examples (RFC 5737).
		"--advertise-address=192.0.2.1",
		"--tls-cert-file=" + p.path("apiserver.crt"),
		"--tls-private-key-file=" + p.path("apiserver.key"),
		"--token-auth-file=" + tokens,
		"--authorization-mode=RBAC",
		"--service-account-issuer=https://example.org",
		"--service-account-key-file=" + p.path("apiserver.key"),
		"--service-account-signing-key-file=" + p.path("apiserver.key"),
		"--service-cluster-ip-range=10.96.0.0/24",
	}, flags...)}
	s.config = &rest.Config{
		Host:            "https://" + address,
		BearerToken:     "secret",
		TLSClientConfig: rest.TLSClientConfig{CAFile: p.path("etcd/ca.crt")},
		ContentConfig:   rest.ContentConfig{ContentType: runtime.ContentTypeProtobuf},
		QPS:             -1,
		WarningHandler:  rest.NoWarnings{},
	}
	var err error
	s.http, err = rest.HTTPClientFor(s.config)
	check(t, err)
	s.core = corev1.NewForConfigOrDie(s.config)
	s.restart(t, storage)
	return s
}

// restart gives the API server the endpoints of `storage`, and waits until it is ready.
func (s *apiServer) restart(t *testing.T, storage *cluster) {
	if s.process != nil {
		s.kill()
	}
	command := exec.Command("kube-apiserver", s.flags...)
	command.Args = append(command.Args, "--etcd-servers="+storage.endpoints())
	s.process = start(t, "kube-apiserver", command)
	s.awaitReadiness(t)
}

func (s *apiServer) awaitReadiness(t *testing.T) {
	t.Helper()
	until(t, func() error {
		if !s.isRunning() {
			t.Fatal("the API server has ended")
		}
		_, err := get(s.http, s.config.Host+"/readyz")
		return err
	})
}

func (s *apiServer) metric(t *testing.T, name string, labels ...string) float64 {
	t.Helper()
	return metric(t, s.http, s.config.Host, name, labels...)
}
