// Load measures what operations cost a server of Consul's API on this host. It runs the workloads
// that its arguments name, and prints one line with a name and a number for each result.
package main

import (
	"flag"
	"fmt"
	"net"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

var (
	pid         = flag.Int("pid", 0, "the server's process")
	httpAddress = flag.String("http", "", "the address of Consul's HTTP API")
	dnsAddress  = flag.String("dns", "", "the address of Consul's DNS")
	etcdAddress = flag.String("etcd", "", "the address of etcd's JSON gateway")
	duration    = flag.Duration("duration", 5*time.Second, "the length of each measurement")
	woken       = flag.Int("woken", 1000, "the queries that each change wakes")
	waiting     = flag.Int("waiting", 10000, "the queries that only wait, and the number of keys")
)

const clients = 64

func fail(format string, arguments ...any) {
	fmt.Fprintf(os.Stderr, format+"\n", arguments...)
	os.Exit(1)
}

func must[T any](value T, err error) T {
	if err != nil {
		fail("%v", err)
	}
	return value
}

func report(name string, value float64) {
	fmt.Printf("%s %f\n", name, value)
}

func microseconds(total time.Duration, operations int) float64 {
	return total.Seconds() * 1e6 / float64(operations)
}

// repeat runs the workers in parallel with the numbers from 0 on, as long as `more` accepts them.
// It returns the server's CPU time for one operation in microseconds, and the rate per second.
func repeat(workers []func(number int), more func(number int) bool) (cpu, rate float64) {
	var next, done atomic.Int64
	var group sync.WaitGroup
	cpuBefore, began := cpuTime(), time.Now()
	for _, work := range workers {
		group.Go(func() {
			for number := int(next.Add(1) - 1); more(number); number = int(next.Add(1) - 1) {
				work(number)
				done.Add(1)
			}
		})
	}
	group.Wait()
	count := int(done.Load())
	return microseconds(cpuTime()-cpuBefore, count), float64(count) / time.Since(began).Seconds()
}

func forDuration() func(int) bool {
	deadline := time.Now().Add(*duration)
	return func(int) bool { return time.Now().Before(deadline) }
}

func requests(address string, more func(int) bool, do func(*connection, int)) (cpu, rate float64) {
	var workers []func(int)
	for range clients {
		c := dial(address)
		defer c.Close()
		workers = append(workers, func(number int) { do(c, number) })
	}
	return repeat(workers, more)
}

var values atomic.Int64

// newValue returns 256 bytes that no key has yet, because an equal write would change nothing.
func newValue() string {
	return fmt.Sprintf("%0256d", values.Add(1))
}

func keyPath(number int) string {
	return fmt.Sprintf("/v1/kv/load/%d", number%*waiting)
}

func putKey(c *connection, number int) {
	c.do("PUT", keyPath(number), newValue())
}

func servicePath(size int) string {
	return fmt.Sprintf("/v1/health/service/s%d", size)
}

// register writes one instance of the service that has `size` instances.
func register(c *connection, size, instance int, status string) {
	const body = `{"Node": "h%[1]d", "Address": "127.1.0.%[1]d",
		"Service": {"Service": "s%[2]d", "Port": 80, "Tags": ["a"]},
		"Check": {"CheckID": "c%[2]d", "Name": "c", "ServiceID": "s%[2]d", "Status": "%[3]s"}}`
	c.do("PUT", "/v1/catalog/register", fmt.Sprintf(body, instance+1, size, status))
}

var serviceSizes = []int{10, 100}

// fill creates the keys and the services that all workloads use.
func fill() {
	requests(*httpAddress, func(number int) bool { return number < *waiting }, putKey)
	c := dial(*httpAddress)
	defer c.Close()
	for _, size := range serviceSizes {
		for instance := range size {
			register(c, size, instance, "passing")
		}
	}
}

// whileWaiting calls `measure` while blocking queries wait on the paths that `path` gives.
func whileWaiting(path func(number int) string, measure func()) {
	queries := make([]*connection, *waiting)
	for number := range queries {
		c := dial(*httpAddress)
		defer c.Close()
		c.block(path(number), c.do("GET", path(number), ""))
		queries[number] = c
	}
	settle()
	measure()
	// Each look takes about a millisecond, so a sample must do.
	for number := len(queries) - 1; number >= 0; number -= 10 {
		queries[number].requireWaiting()
	}
}

// memory should run first, while the server has little freed memory to reuse.
func memory() {
	settle()
	before := anonymousKB()
	whileWaiting(keyPath, func() { report("memory", (anonymousKB()-before)/float64(*waiting)) })
}

func kv() {
	settle()
	cpu, _ := requests(*httpAddress, forDuration(), putKey)
	report("put", cpu)
	settle()
	cpu, _ = requests(*httpAddress, forDuration(), func(c *connection, number int) {
		c.do("GET", keyPath(number), "")
	})
	report("get", cpu)
}

// wakeUps reports the cost of a whole cycle: a query arrives, waits, is woken and is answered.
func wakeUps(name, path string, change func(c *connection, round int)) {
	writer := dial(*httpAddress)
	defer writer.Close()
	index := writer.do("GET", path, "")
	queries := make([]*connection, *woken)
	for number := range queries {
		queries[number] = dial(*httpAddress)
		defer queries[number].Close()
	}
	cycle := func(round int) {
		for _, c := range queries {
			c.block(path, index)
		}
		settle()
		change(writer, round)
		for _, c := range queries {
			index = c.receive()
		}
	}
	// The first cycle also pays for the new connections, so it does not count.
	cycle(0)
	before, more, rounds := cpuTime(), forDuration(), 0
	for rounds < 2 || more(rounds) {
		rounds++
		cycle(rounds)
	}
	report(name, microseconds(cpuTime()-before, rounds*len(queries)))
}

func wake() {
	wakeUps("wake-key", keyPath(0), func(c *connection, _ int) { putKey(c, 0) })
	for _, size := range serviceSizes {
		wakeUps(fmt.Sprint("wake-", size), servicePath(size), func(c *connection, round int) {
			register(c, size, 0, []string{"warning", "passing"}[round%2])
		})
	}
}

// addressQuery returns a DNS query for the A records of a name, without EDNS.
func addressQuery(name string) []byte {
	query := []byte{0, 1, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0}
	for label := range strings.SplitSeq(name, ".") {
		query = append(append(query, byte(len(label))), label...)
	}
	return append(query, 0, 0, 1, 0, 1)
}

func dns() {
	for _, size := range serviceSizes {
		query := addressQuery(fmt.Sprintf("s%d.service.consul", size))
		var workers []func(int)
		for range 16 {
			socket, answer := must(net.Dial("udp", *dnsAddress)), make([]byte, 1500)
			defer socket.Close()
			workers = append(workers, func(int) {
				must(socket.Write(query))
				socket.SetReadDeadline(time.Now().Add(20 * time.Second))
				must(socket.Read(answer))
				if records := answer[7]; records != 3 {
					fail("a DNS answer has %d records instead of 3", records)
				}
			})
		}
		settle()
		cpu, _ := repeat(workers, forDuration())
		report(fmt.Sprint("dns-", size), cpu)
	}
}

// etcd reports how much waiting queries slow the puts of etcd's API, which wake none of them.
func etcd() {
	value := strings.Repeat("eHh4", 85)
	puts := func() float64 {
		_, rate := requests(*etcdAddress, forDuration(), func(c *connection, number int) {
			// Any four digits are valid base64.
			body := fmt.Sprintf(`{"key": "a2V5%04d", "value": "%s"}`, number%10000, value)
			c.do("POST", "/v3/kv/put", body)
		})
		return rate
	}
	// The first run creates the keys, so it does not count.
	puts()
	settle()
	report("etcd-alone", puts())
	whileWaiting(keyPath, func() { report("etcd-keys", puts()) })
	oneService := func(int) string { return servicePath(serviceSizes[0]) }
	whileWaiting(oneService, func() { report("etcd-service", puts()) })
}

func main() {
	flag.Parse()
	workloads := map[string]func(){
		"memory": memory, "kv": kv, "wake": wake, "dns": dns, "etcd": etcd,
	}
	fill()
	for _, name := range flag.Args() {
		workload, found := workloads[name]
		if !found {
			fail("unknown workload: %s", name)
		}
		workload()
	}
}
