package holder

import (
	"context"
	"hash/crc32"

	"github.com/kvd-io/kvd/server/internal/cache/chunks"
	"github.com/kvd-io/kvd/storage/layout"
)

// HasCRC32 reports whether this node has all chunks of a value and knows their CRCs, so that CRC32 is
// cheap. It does no I/O.
func (r *Reader) HasCRC32(namespace uint32, m layout.Manifest) bool {
	for s := range m.Spans(0, m.Size) {
		if _, known := r.chunkCRC(namespace, s); !known {
			return false
		}
	}
	return true
}

// CRC32 returns the CRC-32 (IEEE) of a value. It reads only the chunks whose CRC this node does not know,
// and those of which the value has just a part.
func (r *Reader) CRC32(ctx context.Context, namespace uint32, m layout.Manifest) (uint32, error) {
	var sum uint32
	for s := range m.Spans(0, m.Size) {
		if crc, known := r.chunkCRC(namespace, s); known && s.Length == s.ChunkLen {
			sum = combineCRC(sum, crc, s.Length)
			continue
		}
		loaded, err := r.loadSpan(ctx, namespace, s)
		if err != nil {
			return 0, err
		}
		sum = crc32.Update(sum, crc32.IEEETable, loaded.data)
		loaded.free()
	}
	return sum, nil
}

func (r *Reader) chunkCRC(namespace uint32, s layout.Span) (crc uint32, known bool) {
	return r.cfg.Store.CRC32(pieceChunk(namespace, chunks.WriteBackChunk(s.ID, s.Index, s.ChunkLen)))
}

// A polynomial is a remainder modulo the generator of CRC-32, over GF(2). As in package crc32, its highest
// bit is the coefficient of x^0.
type polynomial uint32

const polynomialOne polynomial = 1 << 31

func (p polynomial) times(q polynomial) (product polynomial) {
	for term := polynomialOne; term != 0; term >>= 1 {
		if p&term != 0 {
			product ^= q
		}
		carry := q & 1
		q = q>>1 ^ carry*crc32.IEEE // multiplies by x
	}
	return product
}

// combineCRC returns the CRC of the concatenation of two strings, of which the second has n bytes. That is
// first * x^(8n) + second; see Kadatch and Jenkins, "Everything we know about CRC but afraid to forget".
func combineCRC(first, second uint32, n int) uint32 {
	shifted := polynomial(first)
	for power := polynomialOne >> 8; n > 0; n >>= 1 {
		if n&1 != 0 {
			shifted = shifted.times(power)
		}
		power = power.times(power)
	}
	return uint32(shifted) ^ second
}
