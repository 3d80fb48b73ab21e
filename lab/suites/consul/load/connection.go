package main

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"time"
)

// A connection sends a request and receives its response in separate steps, so that one goroutine
// can hold thousands of blocking queries.
type connection struct {
	net.Conn
	reader *bufio.Reader
}

var dialled int

// dial takes a new source address for every 100 connections, because Consul by default accepts
// only 200 from each.
func dial(address string) *connection {
	source := dialled / 100
	dialled++
	local := net.IPv4(127, 2, byte(source/250), byte(source%250+1))
	dialer := net.Dialer{LocalAddr: &net.TCPAddr{IP: local}}
	socket := must(dialer.Dial("tcp", address))
	return &connection{socket, bufio.NewReaderSize(socket, 2048)}
}

func (c *connection) send(method, path, body string) {
	const request = "%s %s HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: %d\r\n\r\n%s"
	must(fmt.Fprintf(c, request, method, path, len(body), body))
}

// receive reads a response, which must be a success, and returns its index.
func (c *connection) receive() string {
	c.SetReadDeadline(time.Now().Add(time.Minute))
	response := must(http.ReadResponse(c.reader, nil))
	if response.StatusCode != http.StatusOK {
		fail("%s: %s", response.Status, must(io.ReadAll(response.Body)))
	}
	must(io.Copy(io.Discard, response.Body))
	return response.Header.Get("X-Consul-Index")
}

func (c *connection) do(method, path, body string) string {
	c.send(method, path, body)
	return c.receive()
}

func (c *connection) block(path, index string) {
	c.send("GET", path+"?wait=5m&index="+index, "")
}

// requireWaiting fails if a query has ended. A server that refused it would look cheap.
func (c *connection) requireWaiting() {
	c.SetReadDeadline(time.Now().Add(100 * time.Microsecond))
	if _, err := c.reader.Peek(1); !errors.Is(err, os.ErrDeadlineExceeded) {
		c.receive()
		fail("a blocking query ended without a change")
	}
}
