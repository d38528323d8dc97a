package policy

import (
	"container/list"
	"iter"

	"github.com/kvd-io/kvd/storage/layout"
)

// An lruList orders keys by their last use, and adds up their sizes. The zero value is empty.
type lruList[V any] struct {
	order    list.List // of lruEntry[V], least recently used first
	elements map[layout.KeyTag]*list.Element
	bytes    int64
}

type lruEntry[V any] struct {
	tag   layout.KeyTag
	size  int64
	value V
}

func (l *lruList[V]) len() int { return l.order.Len() }

func (l *lruList[V]) contains(tag layout.KeyTag) bool { return l.elements[tag] != nil }

// put adds or replaces an entry, which becomes the most recently used.
func (l *lruList[V]) put(entry lruEntry[V]) {
	l.insert(entry, func(V) bool { return false })
}

// insert is like put, but places the entry before the most recent ones for which isLater is true.
func (l *lruList[V]) insert(entry lruEntry[V], isLater func(V) bool) {
	if l.elements == nil {
		l.elements = map[layout.KeyTag]*list.Element{}
	}
	l.remove(entry.tag)
	previous := l.order.Back()
	for previous != nil && isLater(previous.Value.(lruEntry[V]).value) {
		previous = previous.Prev()
	}
	if previous == nil {
		l.elements[entry.tag] = l.order.PushFront(entry)
	} else {
		l.elements[entry.tag] = l.order.InsertAfter(entry, previous)
	}
	l.bytes += entry.size
}

// touch makes a key the most recently used, if it is in the list.
func (l *lruList[V]) touch(tag layout.KeyTag) {
	if e := l.elements[tag]; e != nil {
		l.order.MoveToBack(e)
	}
}

func (l *lruList[V]) remove(tag layout.KeyTag) {
	if e := l.elements[tag]; e != nil {
		l.bytes -= l.order.Remove(e).(lruEntry[V]).size
		delete(l.elements, tag)
	}
}

// oldest returns the least recently used entry, or the zero value if the list is empty.
func (l *lruList[V]) oldest() lruEntry[V] {
	if e := l.order.Front(); e != nil {
		return e.Value.(lruEntry[V])
	}
	return lruEntry[V]{}
}

// all yields the entries, least recently used first. The caller may remove the current one.
func (l *lruList[V]) all() iter.Seq[lruEntry[V]] {
	return func(yield func(lruEntry[V]) bool) {
		for e := l.order.Front(); e != nil; {
			next := e.Next()
			if !yield(e.Value.(lruEntry[V])) {
				return
			}
			e = next
		}
	}
}
