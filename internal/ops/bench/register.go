package bench

import (
	"bytes"
	"context"
	"crypto/rand"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	mathrand "math/rand/v2"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

// ErrWrongValue means that a get returned bytes that nobody had written, or missed an acknowledged put.
var ErrWrongValue = errors.New("wrong value")

// A register is a key with one writer at a time. Each of its values starts with a sequence number, which
// together with the key determines the other bytes.
type register struct {
	key          []byte
	size         int
	acknowledged atomic.Pointer[[]byte] // the value of the last put that has succeeded
	observed     atomic.Uint64          // the sequence number that a verification has last read
}

func newRegisters(prefix string, count, size int) []*register {
	registers := make([]*register, count)
	for i := range registers {
		registers[i] = &register{key: []byte(prefix + rand.Text()), size: size}
	}
	return registers
}

func sequenceOf(value []byte) uint64 { return binary.BigEndian.Uint64(value) }

// value returns the value that has a sequence number. It is incompressible.
func (r *register) value(sequence uint64) []byte {
	seed := sha256.Sum256(fmt.Appendf(nil, "%s/%d", r.key, sequence))
	value := make([]byte, r.size)
	_, _ = mathrand.NewChaCha8(seed).Read(value) // it cannot fail
	binary.BigEndian.PutUint64(value, sequence)
	return value
}

func (r *register) nextValue() []byte {
	if last := r.acknowledged.Load(); last != nil {
		return r.value(sequenceOf(*last) + 1)
	}
	return r.value(1)
}

// check returns an error unless a get has returned the value that was acknowledged before it began, or a
// later one.
func (r *register) check(got kvd.Result, acknowledged []byte) error {
	data := got.Value.Data
	switch {
	case errors.Is(got.Err, kvd.ErrNotFound), errors.Is(got.Err, kvd.ErrCorrupt):
		return fmt.Errorf("%w: %w", ErrWrongValue, got.Err)
	case got.Err != nil:
		return got.Err
	case bytes.Equal(data, acknowledged):
		return nil
	case len(data) != r.size:
		return fmt.Errorf("%w: got %d bytes instead of %d", ErrWrongValue, len(data), r.size)
	case !bytes.Equal(data, r.value(sequenceOf(data))):
		return fmt.Errorf("%w: got %d bytes that were never written to the key", ErrWrongValue, r.size)
	case sequenceOf(data) < sequenceOf(acknowledged):
		return fmt.Errorf("%w: got that of put %d after put %d was acknowledged",
			ErrWrongValue, sequenceOf(data), sequenceOf(acknowledged))
	}
	return nil
}

// observe records the sequence number that a get has returned. It returns an error if the previous get has
// returned a later one, which check allows as long as that value's put is in progress.
func (r *register) observe(sequence uint64) error {
	if previous := r.observed.Swap(sequence); sequence < previous {
		return fmt.Errorf("%w: got the value of put %d after the value of put %d", ErrWrongValue, sequence, previous)
	}
	return nil
}

// A callFunc puts or gets some registers in one call of the client, and returns that call's latency.
type callFunc func(context.Context, []*register) (time.Duration, error)

// A writer puts registers. It is safe for concurrent use.
type writer struct {
	store   store
	ttl     time.Duration
	timeout time.Duration
}

// put is a callFunc. It ignores the cancellation of ctx, because an abandoned put could take effect after
// the run has deleted its keys.
func (w writer) put(ctx context.Context, registers []*register) (time.Duration, error) {
	entries := make([]kvd.Entry, len(registers))
	for i, r := range registers {
		entries[i] = kvd.Entry{Key: r.key, Value: r.nextValue()}
	}
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), w.timeout)
	defer cancel()

	results := make([]kvd.WriteResult, 1)
	start := time.Now()
	if len(entries) == 1 {
		_, results[0].Err = w.store.Put(ctx, entries[0].Key, entries[0].Value, core.TTL(w.ttl))
	} else {
		results = w.store.PutMany(ctx, entries, core.TTL(w.ttl))
	}
	latency := time.Since(start)

	for i, r := range registers {
		if err := results[i].Err; err != nil {
			return 0, err
		}
		r.acknowledged.Store(&entries[i].Value)
	}
	return latency, nil
}

// A reader gets registers and checks their values. It reuses its memory, so it serves only one caller.
type reader struct {
	store        store
	items        []kvd.Item
	acknowledged [][]byte
	buffer       []byte
	sequence     uint64 // of the last value that was read
}

// newReader returns a reader for calls that get batch values of the given size.
func newReader(s store, batch, size int) *reader {
	return &reader{
		store:        s,
		items:        make([]kvd.Item, batch),
		acknowledged: make([][]byte, batch),
		buffer:       make([]byte, batch*size),
	}
}

// get is a callFunc.
func (rd *reader) get(ctx context.Context, registers []*register) (time.Duration, error) {
	for i, r := range registers {
		rd.items[i].Key = r.key
		rd.acknowledged[i] = *r.acknowledged.Load()
	}
	// The previous call's bytes must not pass for those of this one. Clearing all would lower the rate.
	for i := 0; i < len(rd.buffer); i += smallBytes {
		rd.buffer[i]++
	}

	results := make([]kvd.Result, 1)
	start := time.Now()
	if len(registers) == 1 {
		results[0].Value, results[0].Err = rd.store.GetInto(ctx, rd.items[0].Key, rd.buffer)
	} else {
		results = rd.store.GetMany(ctx, rd.items, rd.buffer)
	}
	latency := time.Since(start)

	for i, r := range registers {
		if err := r.check(results[i], rd.acknowledged[i]); err != nil {
			return 0, err
		}
		rd.sequence = sequenceOf(results[i].Value.Data)
	}
	return latency, nil
}
