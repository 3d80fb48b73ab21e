// Generates the schema by which Jangada shows Kubernetes' objects as text, and compares what
// `jangada get` prints with Kubernetes' own JSON, for a sample of every kind.
package objects

import (
	"bytes"
	"encoding/json"
	"fmt"
	"maps"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"k8s.io/client-go/kubernetes/scheme"
)

// crates/etcd/src/kubernetes/schema.rs describes the format.
const schemaFile = "../../../../crates/etcd/src/kubernetes/schema.txt"

// The types that are messages in protobuf, but have a form of their own in JSON.
var wrapped = map[string]string{
	"meta.v1.Time": "time", "meta.v1.MicroTime": "time", "meta.v1.Duration": "duration",
	"api.resource.Quantity": "quantity", "util.intstr.IntOrString": "intorstring",
	"meta.v1.FieldsV1": "json", "pkg.runtime.RawExtension": "json",
}

// The last two parts of the package's path tell all of Kubernetes' types apart.
func nameOf(t reflect.Type) string {
	path := strings.Split(t.PkgPath(), "/")
	return strings.Join(append(path[len(path)-2:], t.Name()), ".")
}

// The fields of each message, by its name.
type schema map[string][]string

func (s schema) typeOf(t reflect.Type) string {
	_, isMessage := reflect.PointerTo(t).MethodByName("Unmarshal")
	switch t.Kind() {
	case reflect.Pointer:
		return s.typeOf(t.Elem())
	case reflect.String, reflect.Bool:
		return t.Kind().String()
	case reflect.Int32, reflect.Int64:
		return "int"
	case reflect.Map:
		return "{" + s.typeOf(t.Elem())
	case reflect.Slice:
		if isMessage {
			return "strings"
		} else if t.Elem().Kind() == reflect.Uint8 {
			return "bytes"
		}
		return "[" + s.typeOf(t.Elem())
	case reflect.Struct:
		if kind, found := wrapped[nameOf(t)]; found {
			return kind
		}
		return s.add(t)
	}
	panic(fmt.Sprintf("the decoder has no type for %v", t))
}

func (s schema) add(t reflect.Type) string {
	name := nameOf(t)
	if _, found := s[name]; found {
		return name
	}
	s[name] = nil
	for field := range t.Fields() {
		protobuf := strings.Split(field.Tag.Get("protobuf"), ",")
		if len(protobuf) < 2 || field.Name == "TypeMeta" {
			continue
		}
		jsonName, options, _ := strings.Cut(field.Tag.Get("json"), ",")
		if jsonName == "" && !field.Anonymous {
			jsonName = field.Name
		}
		kind := s.typeOf(field.Type)
		isScalar := slices.Contains([]string{"string", "bool", "int", "bytes"}, kind)
		if isScalar && field.Type.Kind() != reflect.Pointer && strings.Contains(options, "omit") {
			kind = "?" + kind
		}
		s[name] = append(s[name], protobuf[1]+":"+jsonName+":"+kind)
	}
	return name
}

// The kinds that an API server can store, by `apiVersion/kind`.
func storedKinds() map[string]reflect.Type {
	kinds := map[string]reflect.Type{}
	for kind, t := range scheme.Scheme.AllKnownTypes() {
		_, isObject := t.FieldByName("ObjectMeta")
		isGone := kind.Group == "extensions" || kind.Group == "apps" && kind.Version != "v1"
		if isObject && !isGone {
			kinds[kind.GroupVersion().String()+"/"+kind.Kind] = t
		}
	}
	return kinds
}

func TestTheSchemaIsThatOfKubernetes(t *testing.T) {
	messages, kinds := schema{}, map[string]string{}
	for kind, stored := range storedKinds() {
		kinds[messages.add(stored)] = kind
	}
	text := "# Generated from the Go types of k8s.io/api by lab/suites/kubernetes/objects. Do not edit.\n"
	for _, name := range slices.Sorted(maps.Keys(messages)) {
		words := []string{name, max(kinds[name], "-")}
		text += strings.Join(append(words, messages[name]...), " ") + "\n"
	}
	if os.Getenv("JANGADA_REWRITE") != "" {
		must(t, os.WriteFile(schemaFile, []byte(text), 0o644))
	}
	if committed, _ := os.ReadFile(schemaFile); string(committed) != text {
		t.Fatal("the schema is out of date; run this test with JANGADA_REWRITE=1")
	}
}

// The module k8s.io/api has each kind with all of its fields set, in protobuf and in JSON.
func TestGetPrintsWhatKubernetesDoes(t *testing.T) {
	module, err := exec.Command("go", "list", "-m", "-f", "{{.Dir}}", "k8s.io/api").Output()
	must(t, err)
	samples, _ := filepath.Glob(strings.TrimSpace(string(module)) + "/testdata/HEAD/*.pb")
	jangada, kinds, compared := startServer(t), storedKinds(), 0
	for _, sample := range samples {
		var expected, printed map[string]any
		text, err := os.ReadFile(strings.TrimSuffix(sample, ".pb") + ".json")
		must(t, err)
		must(t, json.Unmarshal(text, &expected))
		if kinds[fmt.Sprint(expected["apiVersion"], "/", expected["kind"])] == nil {
			continue
		}
		stored, err := os.ReadFile(sample)
		must(t, err)
		jangada(stored, "put", "key")
		must(t, json.Unmarshal(bytes.TrimPrefix(jangada(nil, "get", "key"), []byte("key")), &printed))
		compare(t, filepath.Base(sample), expected, printed)
		compared++
	}
	if t.Logf("compared %d kinds", compared); compared < len(kinds)*9/10 {
		t.Fatalf("only %d of %d kinds have a sample", compared, len(kinds))
	}
}

// Jangada leaves out what is null, and the trailing zeros of a time.
func compare(t *testing.T, path string, expected, printed any) {
	fields, isObject := expected.(map[string]any)
	others, _ := printed.(map[string]any)
	items, isList := expected.([]any)
	otherItems, _ := printed.([]any)
	switch {
	case isObject && others != nil:
		names := maps.Clone(fields)
		maps.Copy(names, others)
		for name := range names {
			compare(t, path+"/"+name, fields[name], others[name])
		}
	case isList && len(items) == len(otherItems):
		for at := range items {
			compare(t, fmt.Sprint(path, "/", at), items[at], otherItems[at])
		}
	case !reflect.DeepEqual(instant(expected), instant(printed)):
		t.Errorf("%s is %v, and not %v", path, printed, expected)
	}
}

func instant(value any) any {
	if parsed, err := time.Parse(time.RFC3339Nano, fmt.Sprint(value)); err == nil {
		return parsed.UnixNano()
	}
	return value
}

// Starts a member, and returns a function that runs a command against it.
func startServer(t *testing.T) func(input []byte, words ...string) []byte {
	var urls [2]string
	for at := range urls {
		listener, err := net.Listen("tcp", "127.0.0.1:0")
		must(t, err)
		urls[at] = "http://" + listener.Addr().String()
		must(t, listener.Close())
	}
	server := exec.Command("jangada", "server", "--data-dir", t.TempDir(), "--listen-peer-urls",
		urls[0], "--listen-client-urls", urls[1], "--advertise-client-urls", urls[1])
	must(t, server.Start())
	t.Cleanup(func() { server.Process.Kill(); server.Wait() })
	command := func(words ...string) *exec.Cmd {
		return exec.Command("jangada", append(words, "--endpoints", urls[1])...)
	}
	for attempt := 0; attempt < 600 && command("endpoint", "health").Run() != nil; attempt++ {
		time.Sleep(100 * time.Millisecond)
	}
	return func(input []byte, words ...string) []byte {
		client := command(words...)
		client.Stdin, client.Stderr = bytes.NewReader(input), os.Stderr
		output, err := client.Output()
		must(t, err)
		return output
	}
}

func must(t *testing.T, err error) {
	if t.Helper(); err != nil {
		t.Fatal(err)
	}
}
