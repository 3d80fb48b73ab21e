package main

import (
	"context"
	"fmt"
	"math"
	"math/rand"
	"net/http"
	"sync"
	"sync/atomic"
	"time"

	"github.com/anishathalye/porcupine"

	"jangada/tests/testbed"
)

// There are few registers, so that clients often meet at one. Each is empty at first.
var registers = []string{"r0", "r1", "r2", "r3"}

func anyRegister() string { return registers[rand.Intn(len(registers))] }

// A client reaches the registers through one of the APIs. A version is what a swap compares, such
// as ZooKeeper's version or Consul's ModifyIndex.
type client interface {
	read(key string) (value string, version int64, err error)
	write(key, value string) error
	swap(key, value string, version int64) (swapped bool, err error)
}

// An operation is a request to a register. No two writes have the same value, so a swap that names
// a version in effect expects the value that was read with that version.
type operation struct {
	// Member is empty if the client moves among the members.
	Member, Key  string
	Kind         string
	Old, New     string
	Outcome      string
	Call, Return time.Duration
}

const (
	read, write, swap           = "read", "write", "swap"
	succeeded, refused, unknown = "succeeded", "refused", "unknown"
)

var registerCounts = []string{
	"reads, succeeded", "writes, succeeded", "swaps, succeeded", "swaps, refused",
	"writes or swaps, unknown",
}

var uniqueValues atomic.Int64

func uniqueValue() string { return fmt.Sprint(uniqueValues.Add(1)) }

// useRegistersOverHTTP runs two clients at each member.
func (t *trial) useRegistersOverHTTP(
	ctx context.Context, connect func(*testbed.Host, *http.Client) client,
) {
	var clients sync.WaitGroup
	for _, m := range t.members {
		for range 2 {
			// The time limit is shorter than most faults, so that clients give up writes that may
			// still take effect.
			c := connect(m, &http.Client{Timeout: 2 * time.Second, Transport: &http.Transport{}})
			clients.Go(func() { t.useRegisters(ctx, c, m.Name) })
		}
	}
	clients.Wait()
}

// useRegisters runs a writer, and a reader that goes on while a write hangs.
func (t *trial) useRegisters(ctx context.Context, c client, member string) {
	var reader sync.WaitGroup
	reader.Go(func() { repeat(ctx, *pause, func() { t.readRegister(c, member) }) })
	repeat(ctx, *pause, func() { t.changeRegister(c, member) })
	reader.Wait()
}

func (t *trial) readRegister(c client, member string) (o operation, version int64, err error) {
	o = operation{Member: member, Key: anyRegister(), Kind: read, Call: now()}
	o.Old, version, err = c.read(o.Key)
	if err != nil {
		// A failed read says nothing about the register. The pause spares a member that is down.
		time.Sleep(100 * time.Millisecond)
		return o, 0, err
	}

	t.record(o, succeeded)
	return o, version, nil
}

func (t *trial) changeRegister(c client, member string) {
	o, version, err := t.readRegister(c, member)
	if err != nil {
		return
	}

	// Another writer or a fault can come between the read and the write.
	sleepAbout(*pause)
	o.New, o.Call = uniqueValue(), now()
	accepted := true
	if rand.Intn(2) == 0 {
		o.Kind, o.Old = write, ""
		err = c.write(o.Key, o.New)
	} else {
		o.Kind = swap
		accepted, err = c.swap(o.Key, o.New, version)
	}

	switch {
	case err != nil:
		t.record(o, unknown)
	case accepted:
		t.record(o, succeeded)
	default:
		t.record(o, refused)
	}
}

func (t *trial) record(o operation, outcome string) {
	o.Outcome, o.Return = outcome, now()
	t.locked(func() { t.history.Operations = append(t.history.Operations, o) })
}

var registerModel = porcupine.Model{
	Init: func() any { return "" },
	Step: func(value, input, _ any) (bool, any) {
		o := input.(operation)
		switch {
		case o.Kind == read:
			return value == o.Old, value
		case o.Kind == write:
			return true, o.New
		case value == o.Old:
			return o.Outcome != refused, o.New
		default:
			return o.Outcome != succeeded, value
		}
	},
}

// checkRegisters lets Porcupine decide whether each register is linearizable.
func checkRegisters(h *history, v *verdict) {
	byKey := map[string][]porcupine.Operation{}
	for _, o := range h.Operations {
		// A request without an answer can take effect at any later time. That includes a time
		// after all other operations, which is the same as never.
		if o.Outcome == unknown {
			o.Return = math.MaxInt64
			v.counts["writes or swaps, unknown"]++
		} else {
			v.counts[o.Kind+"s, "+o.Outcome]++
		}
		timed := porcupine.Operation{Input: o, Call: int64(o.Call), Return: int64(o.Return)}
		byKey[o.Key] = append(byKey[o.Key], timed)
	}

	for key, operations := range byKey {
		switch porcupine.CheckOperationsTimeout(registerModel, operations, time.Minute) {
		case porcupine.Illegal:
			v.violate("not linearizable", "%s, with %d operations", key, len(operations))
		case porcupine.Unknown:
			v.violate("undecided", "%s, with %d operations", key, len(operations))
		}
	}
}
