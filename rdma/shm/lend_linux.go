package shm

import (
	"context"
	"errors"
	"fmt"
	"os"

	"golang.org/x/sys/unix"

	"github.com/kvd-io/kvd/rdma"
)

var (
	_ rdma.Lender   = (*conn)(nil)
	_ rdma.Borrower = (*endpoint)(nil)
)

// Lend implements rdma.Lender.
func (c *conn) Lend(ctx context.Context, m *rdma.Memory) error {
	if m.FD() < 0 {
		return fmt.Errorf("%w: shm: memory %q is not a memfd: allocate it with MemoryOptions.Shareable",
			rdma.ErrUnsupported, m.Name())
	}
	if !c.lending.Swap(true) {
		if err := sendNow(c.sock, []byte{msgLend}, m.FD()); err != nil {
			c.fail(brokenSocket("lend memory", err))
		}
	}
	select {
	case <-c.lent:
		return c.Err()
	case <-c.done:
		return c.Err()
	case <-ctx.Done():
		return fmt.Errorf("%w: shm: lend memory: %w", rdma.ErrTimeout, ctx.Err())
	}
}

// confirmLoan handles msgLent.
func (c *conn) confirmLoan() error {
	select {
	case <-c.lent:
		return fmt.Errorf("%w: shm: the server has confirmed a loan twice", rdma.ErrHandshake)
	default:
		close(c.lent)
		return nil
	}
}

// borrow puts lent memory in a slot, and sends the confirmation. It takes ownership of fds.
func (e *endpoint) borrow(slot byte, fds []int, confirmation byte) error {
	e.mu.Lock()
	defer e.mu.Unlock()
	if len(fds) != 1 || e.mu.lent[slot] != nil || e.mu.ended {
		closeFDs(fds)
		return errors.New("shm: a slot can hold only one lent memory")
	}
	// Only memory has seals. A read of any other file could block forever.
	if _, err := unix.FcntlInt(uintptr(fds[0]), unix.F_GET_SEALS, 0); err != nil {
		closeFDs(fds)
		return fmt.Errorf("shm: the lent file is not a memfd: %w", err)
	}
	e.mu.lent[slot] = os.NewFile(uintptr(fds[0]), "lent memory")
	return sendNow(e.mu.sock, []byte{confirmation})
}

// ReadLent implements rdma.Borrower. It does not map the memory, so nothing that the client does to the
// file can raise a signal here, or make this process pay for its pages.
func (e *endpoint) ReadLent(dst []byte, offset uint64) error {
	slot := offset >> slotShift
	offset -= slot << slotShift
	var lent *os.File
	if slot <= fileSlots {
		e.mu.Lock()
		lent = e.mu.lent[slot]
		e.mu.Unlock()
	}
	if lent == nil {
		return fmt.Errorf("%w: shm: the client has lent no such memory", rdma.ErrAccess)
	}
	if _, err := lent.ReadAt(dst, int64(offset)); err != nil {
		return fmt.Errorf("%w: shm: read %d bytes at %d: %w", rdma.ErrAccess, len(dst), offset, err)
	}
	return nil
}
