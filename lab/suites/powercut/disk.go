package main

import (
	"encoding/binary"
	"math/rand"
	"os"
	"sync"
	"syscall"
	"time"
)

// A disk is a block device with a volatile write cache. It lives in this process's memory, is
// served as a one-file FUSE file system, and carries a real file system through a loop device.
// The loop driver turns each cache flush into an fsync of that file.
type disk struct {
	fuse *os.File
	data []byte

	mu             sync.Mutex
	changed        *sync.Cond
	unflushed      []overwritten    // since the last flush, oldest first
	afterCut       map[int64][]byte // blocks as they were at the cut; nil while there is power
	stalled        bool
	bytesPerSecond int // for writes; 0 is no limit

	// By opcode, how many more requests get EIO. `failOnly` selects among writes.
	failing  map[uint32]int
	failOnly func(offset int64, data []byte) bool
	failed   int

	triggerOp   uint32
	triggerLeft int
	trigger     chan struct{}
}

type overwritten struct {
	offset int64
	old    []byte
}

// The opcodes of FUSE requests. They and the offsets in `answer` are those of <linux/fuse.h>.
const (
	opGetattr, opOpen, opRead, opWrite, opStatfs = 3, 14, 15, 16, 17
	opRelease, opFsync, opFlush, opInit          = 18, 20, 25, 26
	opForget, opInterrupt, opBatchForget         = 2, 36, 42
	opFallocate                                  = 43
	block                                        = 4096
)

var le = binary.LittleEndian

func newDisk(size int) *disk {
	d := &disk{failing: map[uint32]int{}}
	d.changed = sync.NewCond(&d.mu)
	d.fuse = os.NewFile(
		uintptr(must(syscall.Open("/dev/fuse", syscall.O_RDWR|syscall.O_CLOEXEC, 0))),
		"fuse",
	)
	d.data = must(
		syscall.Mmap(
			-1,
			0,
			size,
			syscall.PROT_READ|syscall.PROT_WRITE,
			syscall.MAP_ANON|syscall.MAP_PRIVATE|syscall.MAP_NORESERVE,
		),
	)
	go d.serve()
	return d
}

func (d *disk) with(change func()) {
	d.mu.Lock()
	defer d.mu.Unlock()
	change()
	d.changed.Broadcast()
}

// stallAt makes the disk stand still at its nth request of a kind, before it has served it.
func (d *disk) stallAt(op uint32, n int) <-chan struct{} {
	reached := make(chan struct{})
	d.with(func() { d.triggerOp, d.triggerLeft, d.trigger = op, n, reached })
	return reached
}

func (d *disk) stall(on bool) { d.with(func() { d.stalled, d.trigger = on, nil }) }

// cut lets requests through again, so that the file system can be unmounted, but notes what they
// change. The processes must have been killed while the disk stood still.
func (d *disk) cut() { d.with(func() { d.afterCut, d.stalled = map[int64][]byte{}, false }) }

// powerOn undoes everything since the cut, and each unflushed sector unless luck keeps it.
func (d *disk) powerOn(sector int64, keep float64) (dropped int) {
	d.with(func() {
		for offset, old := range d.afterCut {
			copy(d.data[offset:], old)
		}
		kept := map[int64]bool{}
		for i := len(d.unflushed) - 1; i >= 0; i-- {
			w, step := d.unflushed[i], sector
			if w.offset < 1<<20 { // superblocks are not this test's subject
				step = block
			}
			for at := int64(0); at < int64(len(w.old)); at += step {
				if kept[w.offset+at] || rand.Float64() < keep {
					kept[w.offset+at] = true
					continue
				}
				dropped += copy(d.data[w.offset+at:], w.old[at:min(at+step, int64(len(w.old)))])
			}
		}
		d.unflushed, d.afterCut = nil, nil
	})
	return dropped
}

func (d *disk) serve() {
	fd := int(d.fuse.Fd())
	in, out := make([]byte, 1<<20+block), make([]byte, 1<<20+block)
	for {
		n, err := syscall.Read(fd, in)
		// EPERM means that the file is not mounted yet.
		if err == syscall.EPERM || err == syscall.EINTR || err == syscall.ENOENT {
			time.Sleep(time.Millisecond)
			continue
		} else if err != nil {
			d.with(func() { syscall.Munmap(d.data); d.fuse.Close() })
			return
		}
		op := le.Uint32(in[4:])
		if op == opForget || op == opBatchForget || op == opInterrupt {
			continue
		}
		clear(out[:256])
		d.mu.Lock()
		size, errno := d.answer(op, in[40:n], out[16:])
		rate := d.bytesPerSecond
		d.mu.Unlock()
		if op == opWrite && rate > 0 {
			time.Sleep(time.Duration(n) * time.Second / time.Duration(rate))
		}
		le.PutUint32(out, uint32(16+size))
		le.PutUint32(out[4:], uint32(-int32(errno)))
		copy(out[8:16], in[8:16])
		syscall.Write(fd, out[:16+size])
	}
}

func (d *disk) answer(op uint32, in, out []byte) (int, syscall.Errno) {
	if d.trigger != nil && op == d.triggerOp {
		if d.triggerLeft--; d.triggerLeft <= 0 {
			close(d.trigger)
			d.stalled, d.trigger = true, nil
		}
	}
	for d.stalled {
		d.changed.Wait()
	}
	var offset int64
	var size int
	if op == opRead || op == opWrite || op == opFallocate {
		offset, size = int64(le.Uint64(in[8:])), int(le.Uint32(in[16:]))
		size = max(0, min(size, len(d.data)-int(offset)))
	}
	if d.failing[op] > 0 && (d.failOnly == nil || d.failOnly(offset, in[40:40+size])) {
		d.failing[op]--
		d.failed++
		return 0, syscall.EIO
	}
	switch op {
	case opInit:
		le.PutUint32(out, 7)
		le.PutUint32(out[4:], 31)
		le.PutUint32(out[12:], 1<<5|1<<22) // big writes, max_pages
		le.PutUint32(out[20:], 1<<20)
		le.PutUint16(out[28:], 256)
		return 64, 0
	case opGetattr:
		le.PutUint64(out, 3600)
		le.PutUint64(out[16:], 1)
		le.PutUint64(out[24:], uint64(len(d.data)))
		le.PutUint32(out[76:], syscall.S_IFREG|0o600)
		le.PutUint32(out[80:], 1)
		return 104, 0
	case opStatfs:
		le.PutUint32(out[40:], block)
		le.PutUint32(out[48:], block)
		return 80, 0
	case opOpen:
		le.PutUint32(out[8:], 1) // direct I/O: no page cache between the loop device and here
		return 16, 0
	case opRead:
		return copy(out, d.data[offset:offset+int64(size)]), 0
	case opWrite:
		if d.afterCut == nil {
			d.unflushed = append(
				d.unflushed,
				overwritten{offset, append([]byte(nil), d.data[offset:offset+int64(size)]...)},
			)
		} else {
			for at := offset &^ (block - 1); at < offset+int64(size); at += block {
				if d.afterCut[at] == nil {
					d.afterCut[at] = append([]byte(nil), d.data[at:at+block]...)
				}
			}
		}
		le.PutUint32(out, uint32(copy(d.data[offset:], in[40:40+size])))
		return 8, 0
	case opFsync:
		if d.afterCut == nil && (!*lying || rand.Intn(50) == 0) {
			d.unflushed = nil
		}
		return 0, 0
	case opFallocate: // discard or write zeroes: durable at once, which a disk may do
		if d.afterCut == nil {
			part, isAligned := d.data[offset:offset+int64(size)], offset%block == 0 &&
				size%block == 0
			if !isAligned || syscall.Madvise(part, syscall.MADV_DONTNEED) != nil {
				clear(part)
			}
		}
		return 0, 0
	case opRelease, opFlush:
		return 0, 0
	}
	return 0, syscall.ENOSYS
}
