package spillway

import "sync"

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

func (l *line[T]) close() {
	l.closed = true
	l.changed.Broadcast()
}
