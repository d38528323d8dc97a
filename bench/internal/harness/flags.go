package harness

import (
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/dustin/go-humanize"
	"github.com/spf13/pflag"
)

// Sizes in bytes.
const (
	MiB = 1 << 20
	GiB = 1 << 30
)

// CountVar defines a flag for a positive number.
func CountVar(flags *pflag.FlagSet, p *int, name string, value int, usage string) {
	*p = value
	flags.Var((*count)(p), name, usage)
}

type count int

func (c *count) String() string { return strconv.Itoa(int(*c)) }
func (c *count) Type() string   { return "int" }

func (c *count) Set(s string) error {
	n, err := strconv.Atoi(s)
	if err != nil || n < 1 {
		return errors.New("want a positive number")
	}
	*c = count(n)
	return nil
}

// SizeVar defines a flag for a number of bytes, of at least 1 MiB.
func SizeVar(flags *pflag.FlagSet, p *int64, name string, value int64, usage string) {
	*p = value
	flags.Var((*byteSize)(p), name, usage)
}

type byteSize int64

func (b *byteSize) String() string { return strings.ReplaceAll(humanize.IBytes(uint64(*b)), " ", "") }
func (b *byteSize) Type() string   { return "size" }

func (b *byteSize) Set(s string) error {
	n, err := humanize.ParseBytes(s)
	if err != nil || n < MiB {
		return errors.New("want a size of at least 1MiB, such as 64MiB or 2GiB")
	}
	*b = byteSize(n)
	return nil
}

// ChoicesVar defines a flag that selects some of the known names, and by default all.
func ChoicesVar(flags *pflag.FlagSet, p *[]string, name string, known []string, usage string) {
	*p = known
	flags.Var(choices{selected: p, known: known}, name, usage)
}

type choices struct {
	selected *[]string
	known    []string
}

func (c choices) String() string { return strings.Join(*c.selected, ",") }
func (c choices) Type() string   { return "names" }

func (c choices) Set(s string) error {
	names := strings.Split(s, ",")
	for _, name := range names {
		if !slices.Contains(c.known, name) {
			return fmt.Errorf("want any of %s", strings.Join(c.known, ", "))
		}
	}
	*c.selected = names
	return nil
}
