package cliflags

import (
	"strconv"
	"strings"

	"github.com/dustin/go-humanize"

	"github.com/kvd-io/kvd/internal/base/parse"
)

// Bytes is a pflag.Value for sizes such as 64MiB, 1GB or 4096.
type Bytes uint64

// String implements pflag.Value.
func (b *Bytes) String() string {
	n := uint64(*b)
	if n == 0 {
		return "0"
	}
	if n%1024 == 0 {
		return strings.ReplaceAll(humanize.IBytes(n), " ", "")
	}
	return strconv.FormatUint(n, 10)
}

// Set implements pflag.Value.
func (b *Bytes) Set(s string) error {
	n, err := parse.Size(s)
	if err != nil {
		return err
	}
	*b = Bytes(n)
	return nil
}

// Type implements pflag.Value.
func (b *Bytes) Type() string { return "size" }
