package session

import (
	"context"
	"sync"

	"github.com/kvd-io/kvd/rdma"
)

// A FileLoan lets the nodes on this host read a memfd until the loan is closed. It is safe for concurrent use.
type FileLoan struct {
	fd int

	mu     sync.Mutex
	lentTo map[*Session]lentFile
}

type lentFile struct {
	offset uint64
	recall func()
}

// NewFileLoan returns a loan that no node has yet. The descriptor must stay open until Close.
func NewFileLoan(fd int) *FileLoan { return &FileLoan{fd: fd, lentTo: map[*Session]lentFile{}} }

// CanLendFiles reports whether the node can read a FileLoan. s may be nil.
func (s *Session) CanLendFiles() bool { return s.CanLend() && s.Conn.(rdma.Lender).CanLendFiles() }

// LendTo lets a session's node read the file. It returns the session's ID and the offset of the file's first
// byte, with which a request refers to the memory. s.CanLendFiles must be true.
func (l *FileLoan) LendTo(ctx context.Context, s *Session) (id []byte, offset uint64, err error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	lent, ok := l.lentTo[s]
	if !ok {
		lent.offset, lent.recall, err = s.Conn.(rdma.Lender).LendFile(ctx, l.fd)
		if err != nil {
			return nil, 0, err
		}
		l.lentTo[s] = lent
	}
	return s.id, lent.offset, nil
}

// Close makes the nodes give up the file, so that they do not keep its memory allocated.
func (l *FileLoan) Close() {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, lent := range l.lentTo {
		lent.recall()
	}
	clear(l.lentTo)
}
