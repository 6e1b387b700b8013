package spillway

import (
	"sync"
	"time"
)

// line is a first-in, first-out queue that goroutines wait on. The caller holds its owner's mutex.
type line[T any] struct {
	items   []T
	changed *sync.Cond
	closed  bool
}

func newLine[T any](mu *sync.Mutex) *line[T] { return &line[T]{changed: sync.NewCond(mu)} }

func (l *line[T]) push(item T) {
	l.items = append(l.items, item)
	l.changed.Signal()
}

func (l *line[T]) pop() T {
	item := l.items[0]
	clear(l.items[:1])
	l.items = l.items[1:]
	return item
}

// wait returns true when there is an item, and false when the line is closed.
func (l *line[T]) wait() bool {
	for len(l.items) == 0 && !l.closed {
		l.changed.Wait()
	}
	return !l.closed
}

// waitWhile returns when the time is over or the line is closed, or when it is woken and the condition no longer holds.
func (l *line[T]) waitWhile(limit time.Duration, condition func() bool) {
	over := false
	timer := time.AfterFunc(limit, func() {
		l.changed.L.Lock()
		defer l.changed.L.Unlock()
		over = true
		l.changed.Broadcast()
	})
	defer timer.Stop()
	for !over && !l.closed && condition() {
		l.changed.Wait()
	}
}

func (l *line[T]) close() {
	l.closed = true
	l.changed.Broadcast()
}
