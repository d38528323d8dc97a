package cliflags

import (
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/dustin/go-humanize"
	"github.com/spf13/pflag"

	"github.com/kvd-io/kvd/rdma/verbs"
)

// RDMAPrefix is the common prefix of the verbs transport's flags.
const RDMAPrefix = "rdma-"

// DefineRDMA binds a flag to each setting of p. Fields left at zero use the provider's defaults.
func DefineRDMA(fs *pflag.FlagSet, p *verbs.Provider) {
	v := func(value pflag.Value, name, usage string) { fs.Var(value, RDMAPrefix+name, usage) }
	number := func(to *int, name, usage string) { v((*number)(to), name, usage) }
	d := func(to *time.Duration, name, usage string) { fs.DurationVar(to, RDMAPrefix+name, 0, usage) }

	fs.StringSliceVar(&p.Devices, RDMAPrefix+"devices", nil, "devices to use, as names or patterns such as mlx5_*; named devices must exist and are always used (default: all)")
	fs.StringSliceVar(&p.DenyDevices, RDMAPrefix+"deny-devices", nil, "devices to exclude, as names or patterns")
	number(&p.Port, "port", "port number to use on each device (default: all active ports)")
	fs.IntSliceVar(&p.GIDIndexes, RDMAPrefix+"gid-index", nil, "GID indexes to use on each port (default: the best ranked; see kvctl doctor)")
	v((*addresses)(&p.GIDAddresses), "gid-address", "use only GIDs with these IP addresses (default: any, preferring the advertised address)")
	v((*partition)(&p.PKey), "pkey", "partition key, such as 0x8001 (default: the port's first key)")
	number(&p.MaxMTU, "max-mtu", "maximum path MTU: 256, 512, 1024, 2048 or 4096 (default: no limit)")
	number(&p.MaxReadDepth, "max-read-depth", "maximum in-flight READs per queue pair (default: the device limit)")
	number(&p.TrafficClass, "traffic-class", "RoCE traffic class (DSCP times 4)")
	number(&p.ServiceLevel, "service-level", "InfiniBand service level, 0 to 15")
	number(&p.Timeout, "timeout", "ACK timeout exponent N, for 4.096 us * 2^N (default 14: 67 ms)")
	number(&p.Retry, "retry", "retransmission count, 1 to 7; some devices treat 7 as unlimited (default 6)")
	number(&p.MinRNRTimer, "min-rnr-timer", "receiver-not-ready timer code, 1 to 31 (default 12: 0.64 ms)")
	number(&p.CMPort, "cm-port", "TCP listen port for iWARP connections (default: any free port)")
	number(&p.MaxQueuePairs, "max-queue-pairs", "maximum queue pairs per device; the longest idle one is closed at the limit (default 1024)")
	number(&p.QueueDepth, "queue-depth", "maximum posted READs per queue pair (default 256)")
	number(&p.MaxInFlight, "max-in-flight", "maximum in-flight batches per connection (default 16384)")
	v((*size)(&p.BounceBytes), "bounce-size", "bounce buffer per queue pair for READs into unregistered memory (default 512KiB)")
	d(&p.SpinTime, "spin-time", "how long to poll the completion queue before sleeping (default 200us)")
	d(&p.ReadTimeout, "read-timeout", "close a queue pair whose READs make no progress for this long (default 5s)")
	d(&p.AcceptTimeout, "accept-timeout", "how long a client has to connect (default 10s)")
	d(&p.RescanInterval, "rescan-interval", "interval between scans for added or removed devices (default 1s)")
}

// flagOf maps verbs.Provider field names to flag names without RDMAPrefix.
var flagOf = map[string]string{
	"Devices": "devices", "DenyDevices": "deny-devices", "Port": "port", "GIDIndexes": "gid-index", "GIDAddresses": "gid-address", "PKey": "pkey",
	"MaxMTU": "max-mtu", "MaxReadDepth": "max-read-depth", "TrafficClass": "traffic-class", "ServiceLevel": "service-level", "Timeout": "timeout",
	"Retry": "retry", "MinRNRTimer": "min-rnr-timer", "CMPort": "cm-port", "MaxQueuePairs": "max-queue-pairs", "QueueDepth": "queue-depth",
	"MaxInFlight": "max-in-flight", "BounceBytes": "bounce-size", "SpinTime": "spin-time", "ReadTimeout": "read-timeout", "AcceptTimeout": "accept-timeout",
	"RescanInterval": "rescan-interval",
}

// ValidateRDMA validates p and reports errors by flag name instead of field name.
func ValidateRDMA(p verbs.Provider) error {
	err := p.Validate()
	all := []error{err}
	if joined, ok := err.(interface{ Unwrap() []error }); ok {
		all = slices.Clone(joined.Unwrap()) // copy, because Unwrap's result must not be modified
	}
	for i, e := range all {
		var f *verbs.FieldError
		if errors.As(e, &f) && flagOf[f.Field] != "" {
			all[i] = fmt.Errorf("--%s%s is %v: expected %s", RDMAPrefix, flagOf[f.Field], f.Got, f.Want)
		}
	}
	return errors.Join(all...)
}

// MayBeZero reports whether 0 is a valid explicit value for the named RDMA flag.
func MayBeZero(name string) bool {
	switch strings.TrimPrefix(name, RDMAPrefix) {
	case "port", "pkey", "max-mtu", "max-read-depth", "traffic-class", "service-level", "cm-port":
		return true
	}
	return false
}

// number is a pflag.Value for a decimal or 0x-prefixed hexadecimal int.
type number int

func (n *number) String() string { return strconv.Itoa(int(*n)) }
func (n *number) Type() string   { return "int" }

func (n *number) Set(s string) error {
	i, err := strconv.ParseInt(s, 0, 32)
	if err != nil {
		return errors.New("expected an integer")
	}
	*n = number(i)
	return nil
}

type partition uint16

func (p *partition) String() string {
	if *p == 0 {
		return "0"
	}
	return fmt.Sprintf("%#04x", uint16(*p))
}

func (p *partition) Type() string { return "pkey" }

func (p *partition) Set(s string) error {
	i, err := strconv.ParseUint(s, 0, 16)
	if err != nil {
		return errors.New("expected a partition key such as 0x8001")
	}
	*p = partition(i)
	return nil
}

// size is a pflag.Value for sizes such as 64KiB, 1MB or 65536.
type size int

func (b *size) String() string {
	if *b == 0 {
		return "0"
	}
	return strings.ReplaceAll(humanize.IBytes(uint64(*b)), " ", "")
}

func (b *size) Type() string { return "size" }

func (b *size) Set(s string) error {
	n, err := humanize.ParseBytes(s)
	if err != nil || n > 1<<31 {
		return errors.New("expected a size such as 512KiB or 65536")
	}
	*b = size(n)
	return nil
}

// addresses is a repeatable pflag.Value for comma-separated IP addresses.
type addresses []netip.Addr

func (a *addresses) String() string {
	if len(*a) == 0 {
		return "" // pflag omits an empty default from the help
	}
	var parts []string
	for _, x := range *a {
		parts = append(parts, x.String())
	}
	return "[" + strings.Join(parts, ",") + "]"
}

func (a *addresses) Type() string { return "ips" }

func (a *addresses) Set(s string) error {
	for part := range strings.SplitSeq(s, ",") {
		addr, err := netip.ParseAddr(strings.TrimSpace(part))
		if err != nil {
			return fmt.Errorf("invalid IP address %q", part)
		}
		*a = append(*a, addr.Unmap())
	}
	return nil
}
