package shm

import (
	"context"
	"fmt"
	"os"
	"slices"
	"sync"

	"github.com/kvd-io/kvd/rdma"
)

// Besides the memory that it lends for as long as the connection lasts, a client can lend memfds for a
// while. Each takes a numbered slot, and the high bits of an offset in ReadLent select the slot. Slot 0 has
// the lasting memory.
//
// A request may reach the server after its file has been recalled, and then reads nothing, or the slot's
// next file. That is no different from a client that changes its memory, which the caller must expect.
const (
	// fileSlots limits the descriptors that a connection's files take in the server.
	fileSlots = 16
	slotShift = 56
)

// lentFiles is the client's record of its slots.
type lentFiles struct {
	mu   sync.Mutex // also orders the messages about slots
	used []bool     // by slot, from 1 on; empty if the server takes no files
	// unconfirmed has a channel for each msgLendFile that the server has yet to answer, oldest first.
	unconfirmed []chan struct{}
}

// CanLendFiles implements rdma.Lender.
func (c *conn) CanLendFiles() bool { return len(c.files.used) > 0 }

// LendFile implements rdma.Lender.
func (c *conn) LendFile(ctx context.Context, fd int) (offset uint64, recall func(), err error) {
	slot, confirmed, err := c.sendFile(fd)
	if err != nil {
		return 0, nil, err
	}
	select {
	case <-confirmed:
		return uint64(slot) << slotShift, func() { c.recallFile(slot) }, nil
	case <-c.done:
		return 0, nil, c.Err()
	case <-ctx.Done():
		c.recallFile(slot)
		return 0, nil, fmt.Errorf("%w: shm: lend a file: %w", rdma.ErrTimeout, ctx.Err())
	}
}

// sendFile puts a file in a free slot, and returns a channel that is closed once the server has it.
func (c *conn) sendFile(fd int) (slot byte, confirmed chan struct{}, err error) {
	f := &c.files
	f.mu.Lock()
	defer f.mu.Unlock()
	i := slices.Index(f.used, false)
	if i < 0 {
		return 0, nil, fmt.Errorf("%w: shm: the server takes only %d files at a time", rdma.ErrExhausted, len(f.used))
	}
	slot = byte(i + 1)
	if err := sendNow(c.sock, []byte{msgLendFile, slot}, fd); err != nil {
		return 0, nil, fmt.Errorf("shm: lend a file: %w", err)
	}
	f.used[i] = true
	confirmed = make(chan struct{})
	f.unconfirmed = append(f.unconfirmed, confirmed)
	return slot, confirmed, nil
}

func (c *conn) recallFile(slot byte) {
	f := &c.files
	f.mu.Lock()
	defer f.mu.Unlock()
	f.used[slot-1] = false
	if err := sendNow(c.sock, []byte{msgRecallFile, slot}); err != nil {
		// Nothing else would keep the server from holding on to the file's memory.
		c.fail(brokenSocket("recall a file", err))
	}
}

// confirmFile handles msgFileLent.
func (c *conn) confirmFile() error {
	f := &c.files
	f.mu.Lock()
	defer f.mu.Unlock()
	if len(f.unconfirmed) == 0 {
		return fmt.Errorf("%w: shm: the server has confirmed a file that it was not sent", rdma.ErrHandshake)
	}
	close(f.unconfirmed[0])
	f.unconfirmed = f.unconfirmed[1:]
	return nil
}

// borrowFile handles msgLendFile, and takes ownership of fds.
func (e *endpoint) borrowFile(msg []byte, fds []int) error {
	slot, err := decodeSlot(msg)
	if err != nil {
		closeFDs(fds)
		return err
	}
	return e.borrow(slot, fds, msgFileLent)
}

// returnFile handles msgRecallFile.
func (e *endpoint) returnFile(msg []byte) error {
	slot, err := decodeSlot(msg)
	if err != nil {
		return err
	}
	e.mu.Lock()
	defer e.mu.Unlock()
	closeFiles(e.mu.lent[slot : slot+1])
	return nil
}

func decodeSlot(msg []byte) (byte, error) {
	if len(msg) != 2 || msg[1] == 0 || msg[1] > fileSlots {
		return 0, fmt.Errorf("%w: shm: a message names no slot from 1 to %d", rdma.ErrHandshake, fileSlots)
	}
	return msg[1], nil
}

// closeFiles empties some slots. A read that is in progress keeps its file until it ends.
func closeFiles(slots []*os.File) {
	for _, file := range slots {
		if file != nil {
			_ = file.Close() // it was only read
		}
	}
	clear(slots)
}
