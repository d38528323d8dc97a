package blob

import (
	"fmt"
	"slices"
	"sync"

	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/machine"
	"github.com/kvd-io/kvd/internal/base/protoalias"
	"github.com/kvd-io/kvd/internal/sdk/session"
	"github.com/kvd-io/kvd/storage/layout"
)

// # Writes in place
//
// A Writer usually copies its bytes into buffers, from which it can send them again after a failure. If
// they are in a memfd, a node on this host can instead copy them from there. Each batch that lies wholly
// within the write then refers to the caller's memory, and only the two ends of the write are copied.
//
// The caller may reuse its memory once the write has returned, so the write waits until both holders have
// confirmed those batches. Nor can the Writer keep the caller from changing the memory too early. It
// computes the value's digest and the chunks' checksums from one reading of each byte, and the node
// verifies its own copy against those checksums. A change therefore either goes unseen or fails the write,
// and never yields a value that differs from its digest.

var errMemoryChanged = fmt.Errorf("write blob: %w: the value's memory changed during the write; "+
	"write a copy of it, or change it only after the write has returned", kvd.ErrInvalid)

// A Mapped is a range of a memfd, and its mapping in this process.
type Mapped struct {
	Data   []byte
	FD     int
	Offset int // of Data in the file
}

// inPlace describes a buffer whose data is in the caller's memory.
type inPlace struct {
	loan      *session.FileLoan
	offset    int      // of the data in the file
	checksums []uint64 // of each chunk
	inUse     *sync.WaitGroup
}

// WriteMapped is like Write, but spares most bytes the copy if a node on this host can read the file. Nothing
// reads the memory once it has returned, whatever the outcome.
func (w *Writer) WriteMapped(m Mapped) (n int, err error) {
	if !w.own.ID.InPieces() || !w.client.holders.readsFiles(w.ctx) {
		return w.Write(m.Data)
	}
	loan := session.NewFileLoan(m.FD)
	defer loan.Close()
	parallel := max(machine.Detect().Cores/2, 1) // the node on this host verifies the same bytes meanwhile
	var inUse sync.WaitGroup
	for n < len(m.Data) && err == nil {
		size := batchSize(w.own.Chunks(), w.own.ChunkSize)
		if w.pending != nil {
			size -= len(w.pending.data)
		}
		part := m.Data[n:min(n+size, len(m.Data))]
		if w.pending != nil || len(part) < size {
			var copied int
			copied, err = w.Write(part)
			n += copied
			continue
		}
		inUse.Add(1)
		checksums := w.hashChunks(part, parallel)
		place := &inPlace{loan: loan, offset: m.Offset + n, checksums: checksums, inUse: &inUse}
		w.pending = &buffer{data: slices.Clip(part), inPlace: place}
		w.flush(false)
		n += size
		err = w.err()
	}
	inUse.Wait()
	return n, w.err()
}

// hashChunks adds whole chunks to the value's digest, and returns the layout.ValueSum of each. Both hashes
// read a private copy of each chunk. Only the digest must see the chunks in order, and it is a third of the
// work, so up to parallel goroutines copy and checksum one chunk each, and then take turns at the digest.
func (w *Writer) hashChunks(data []byte, parallel int) []uint64 {
	chunks := slices.Collect(slices.Chunk(data, w.own.ChunkSize))
	checksums := make([]uint64, len(chunks))
	var hashers errgroup.Group
	hashers.SetLimit(parallel)
	last := make(chan struct{})
	close(last)
	for i, shared := range chunks {
		previous := last
		digested := make(chan struct{})
		last = digested
		hashers.Go(func() error {
			defer close(digested)
			private := protoalias.Buffers.Get(len(shared))
			defer protoalias.Buffers.Put(private)
			copy(*private, shared)
			checksums[i] = layout.ValueSum(*private)
			<-previous
			_, _ = w.hash.Write(*private) // a hash's Write never fails
			return nil
		})
	}
	_ = hashers.Wait() // none returns an error
	return checksums
}

// hasChanged reports whether the caller has changed a buffer's data since the Writer hashed it.
func (b *buffer) hasChanged(chunkSize int) bool {
	return b.inPlace != nil && !slices.Equal(b.inPlace.checksums, checksumsOf(b.data, chunkSize))
}
