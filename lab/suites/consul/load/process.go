package main

import (
	"fmt"
	"os"
	"strings"
	"syscall"
	"time"
	"unsafe"
)

// cpuTime returns the CPU time of all the server's threads. It reads the process's clock, because
// the ticks of 10 ms in /proc are too coarse for the cheaper operations.
func cpuTime() time.Duration {
	// This is how clock_getcpuclockid(3) names the clock of a process on Linux.
	clock := ^*pid<<3 | 2
	var now syscall.Timespec
	_, _, errno := syscall.Syscall(
		syscall.SYS_CLOCK_GETTIME, uintptr(clock), uintptr(unsafe.Pointer(&now)), 0)
	if errno != 0 {
		fail("cannot read the server's CPU time: %v", errno)
	}
	return time.Duration(now.Nano())
}

// anonymousKB returns the server's resident memory without its mapped files.
func anonymousKB() (kilobytes float64) {
	status := must(os.ReadFile(fmt.Sprintf("/proc/%d/status", *pid)))
	_, rest, _ := strings.Cut(string(status), "RssAnon:")
	must(fmt.Sscan(rest, &kilobytes))
	return kilobytes
}

// settle returns once the server is nearly idle, which means that all queries are waiting.
func settle() {
	const window = 200 * time.Millisecond
	for range 100 {
		before := cpuTime()
		time.Sleep(window)
		if cpuTime()-before < window/10 {
			return
		}
	}
	fail("the server stays busy without load")
}
