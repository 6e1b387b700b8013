//go:build linux

package main

import (
	"encoding/json"
	"fmt"
	"hash/crc32"
	"maps"
	"math"
	"os"
	"strings"
	"sync"
	"syscall"
	"time"
	"unsafe"
)

type (
	event map[string]any
	queue [3]string // destination, tenant, key
)

type history struct {
	by   string
	mu   sync.Mutex // keeps the lines sorted by time
	file *os.File
	// The Unix time at which the monotonic clock was 0.
	epoch float64
}

func newHistory(path, by string) *history {
	h := &history{by: by, file: must(os.OpenFile(path, os.O_WRONLY|os.O_CREATE|os.O_APPEND, 0o644)), epoch: math.Inf(1)}
	// A pause between reading the two clocks would shift all deadlines, so the closest readings count.
	for range 100 {
		before := monotonic()
		h.epoch = min(h.epoch, float64(time.Now().UnixNano())/1e9-before)
	}
	return h
}

// write appends one event with the fields of all parts.
func (h *history) write(kind string, parts ...event) {
	h.mu.Lock()
	defer h.mu.Unlock()
	line := event{"at": monotonic(), "by": h.by, "kind": kind}
	for _, part := range parts {
		maps.Copy(line, part)
	}
	must(h.file.Write(append(must(json.Marshal(line)), '\n')))
}

// monotonic reads the clock of Python's time.monotonic, whose value the package time does not show.
func monotonic() float64 {
	const clockMonotonic = 1
	var now syscall.Timespec
	if _, _, errno := syscall.RawSyscall(syscall.SYS_CLOCK_GETTIME, clockMonotonic, uintptr(unsafe.Pointer(&now)), 0); errno != 0 {
		check(errno)
	}
	return float64(now.Nano()) / 1e9
}

// payload says where it belongs, and shows whether it was changed.
func (q queue) payload(number, padding int) []byte {
	text := append(must(json.Marshal([]any{q[0], q[1], q[2], number})), strings.Repeat(" ", padding)...)
	return fmt.Appendf(text, "%08x", crc32.ChecksumIEEE(text))
}

// numberOf returns -1 if no such payload was produced to the queue.
func (q queue) numberOf(payload []byte) int {
	text := payload[:max(len(payload)-8, 0)]
	var where queue
	var number int
	if string(payload[len(text):]) != fmt.Sprintf("%08x", crc32.ChecksumIEEE(text)) ||
		json.Unmarshal(text, &[]any{&where[0], &where[1], &where[2], &number}) != nil || where != q {
		return -1
	}
	return number
}
