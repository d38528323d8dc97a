package layout

import "math/bits"

// Class is a block size class from 1 to MaxClass. Zero is invalid.
//
// Up to 512 bytes, classes are 8 bytes apart. Up to 32 KiB there are 8 per doubling (at most 12.5%
// waste), all multiples of 64 bytes. Beyond that there are 16 per doubling (6.25%), all multiples
// of 2 KiB.
type Class uint8

const (
	minClassSize   = 48  // header and one byte of key, rounded up
	linearLimit    = 512 // size of the largest evenly spaced class
	linearClasses  = (linearLimit-minClassSize)/8 + 1
	slabLimit      = 32 << 10 // size of MaxSlabClass
	midPerDoubling = 8
	midClasses     = 6 * midPerDoubling // 512 -> 32 KiB
	topPerDoubling = 16
	topClasses     = 9 * topPerDoubling // 32 KiB -> 16 MiB

	// MaxSlabClass is the largest class whose objects share slabs; larger objects
	// have a run of pages for themselves.
	MaxSlabClass Class = linearClasses + midClasses
	// MaxClass is the largest class.
	MaxClass Class = linearClasses + midClasses + topClasses
)

// ClassSize returns the block size of c in bytes, or 0 if c is invalid.
func ClassSize(c Class) int {
	switch {
	case c == 0 || c > MaxClass:
		return 0
	case c <= linearClasses:
		return minClassSize + 8*(int(c)-1)
	case c <= MaxSlabClass:
		return stepSize(int(c)-linearClasses-1, linearLimit, midPerDoubling)
	default:
		return stepSize(int(c)-int(MaxSlabClass)-1, slabLimit, topPerDoubling)
	}
}

// stepSize returns the block size of the i-th size class (counting from 0) above the given base
// size, when there are n classes per doubling.
func stepSize(i, base, n int) int {
	start := base << (i / n)
	return start + start/n*(i%n+1)
}

// ClassFor returns the smallest class that holds the given number of bytes, or 0 if there is none.
func ClassFor(size int) Class {
	switch {
	case size <= 0 || size > MaxObjectSize:
		return 0
	case size <= minClassSize:
		return 1
	case size <= linearLimit:
		return Class((size-minClassSize+7)/8 + 1)
	case size <= slabLimit:
		return Class(linearClasses + stepFor(size, linearLimit, midPerDoubling) + 1)
	default:
		return MaxSlabClass + Class(stepFor(size, slabLimit, topPerDoubling)+1)
	}
}

func stepFor(size, base, n int) int {
	doubling := bits.Len(uint((size-1)/base)) - 1
	start := base << doubling
	step := start / n
	return doubling*n + (size-start+step-1)/step - 1
}
