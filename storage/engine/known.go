package engine

// knownKeys maps the raw keys that a batch has read or written to their states. The zero value is
// empty.
//
// A Go map would allocate each knownValue separately because of its size, and would forget the order
// of the keys. They often arrive in ascending order, which makes the write buffer cheaper to sort.
type knownKeys struct {
	pairs     []knownPair // in the order of their first use
	positions map[string]int
}

type knownPair struct {
	key string
	knownValue
}

// find returns the pair of a raw key, or nil. It is valid until the next call of set.
func (k *knownKeys) find(raw []byte) *knownPair {
	// A write accesses its key several times in a row.
	if n := len(k.pairs); n > 0 && k.pairs[n-1].key == string(raw) {
		return &k.pairs[n-1]
	}
	if i, ok := k.positions[string(raw)]; ok {
		return &k.pairs[i]
	}
	return nil
}

func (k *knownKeys) get(raw []byte) (knownValue, bool) {
	if p := k.find(raw); p != nil {
		return p.knownValue, true
	}
	return knownValue{}, false
}

func (k *knownKeys) set(raw []byte, v knownValue) {
	if p := k.find(raw); p != nil {
		p.knownValue = v
		return
	}
	if k.positions == nil {
		k.positions = map[string]int{}
	}
	key := string(raw)
	k.positions[key] = len(k.pairs)
	k.pairs = append(k.pairs, knownPair{key, v})
}

// reset removes all keys, but keeps the memory.
func (k *knownKeys) reset() {
	// Clearing a map takes time in proportion to its capacity, which an earlier batch may have raised.
	const mostlyEmpty = 16
	if len(k.pairs)*mostlyEmpty < cap(k.pairs) {
		for i := range k.pairs {
			delete(k.positions, k.pairs[i].key)
		}
	} else {
		clear(k.positions)
	}
	clear(k.pairs)
	k.pairs = k.pairs[:0]
}
