package cliflags

import (
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strconv"
	"strings"

	"github.com/spf13/pflag"

	"github.com/kvd-io/kvd/internal/base/parse"
	"github.com/kvd-io/kvd/rdma/verbs"
)

// RDMAPrefix is the common prefix of the verbs transport's flags.
const RDMAPrefix = "rdma-"

// DefineRDMA binds a flag to each setting of p that depends on a node's network. Fields left at zero
// use the provider's defaults.
func DefineRDMA(fs *pflag.FlagSet, p *verbs.Provider) {
	v := func(value pflag.Value, name, usage string) { fs.Var(value, RDMAPrefix+name, usage) }
	number := func(to *int, name, usage string) { v((*number)(to), name, usage) }

	Group(fs, "RDMA", func() {
		fs.StringSliceVar(&p.Devices, RDMAPrefix+"devices", nil,
			"devices to use, as names or patterns such as mlx5_* (default: all)")
		fs.StringSliceVar(&p.DenyDevices, RDMAPrefix+"deny-devices", nil, "devices to exclude, as names or patterns")
		fs.IntSliceVar(&p.GIDIndexes, RDMAPrefix+"gid-index", nil,
			"GID indexes to use on RoCE ports, best first (default: the best ranked; see kvctl doctor)")
		v((*partition)(&p.PKey), "pkey",
			"InfiniBand partition key for the node and its clients, such as 0x8001 (default: the port's first key)")
		number(&p.TrafficClass, "traffic-class", "RoCE traffic class (DSCP times 4) for the node and its clients")
		number(&p.ServiceLevel, "service-level", "InfiniBand service level for the node and its clients, 0 to 15")
		v((*addresses)(&p.GIDAddresses), "gid-address",
			"IP addresses to use on RoCE and iWARP ports (default: any, preferring the advertised address)")
		number(&p.CMPort, "cm-port", "TCP listen port for iWARP connections (default: any free port)")
		number(&p.MaxQueuePairs, "max-queue-pairs",
			"maximum queue pairs per device; further clients use the next transport (default 16384)")
	})
	Hidden(fs, func() {
		number(&p.Port, "port", "port number to use on each device (default: all active ports)")
		number(&p.MaxMTU, "max-mtu", "maximum path MTU: 256, 512, 1024, 2048 or 4096 (default: no limit)")
		number(&p.MaxReadDepth, "max-read-depth", "maximum in-flight READs per queue pair (default: the device limit)")
		number(&p.Timeout, "timeout",
			"ACK timeout exponent N for the node and its clients, for 4.096 us * 2^N (default 16; 20 on InfiniBand)")
		number(&p.Retry, "retry",
			"retransmission count for the node and its clients, 1 to 7; some devices treat 7 as unlimited (default 6)")
	})
}

// flagOf maps verbs.Provider field names to flag names without RDMAPrefix.
var flagOf = map[string]string{
	"Devices": "devices", "DenyDevices": "deny-devices", "Port": "port", "GIDIndexes": "gid-index",
	"GIDAddresses": "gid-address", "PKey": "pkey",
	"MaxMTU": "max-mtu", "MaxReadDepth": "max-read-depth", "TrafficClass": "traffic-class",
	"ServiceLevel": "service-level", "Timeout": "timeout",
	"Retry": "retry", "CMPort": "cm-port", "MaxQueuePairs": "max-queue-pairs",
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
	parts, err := parse.Words(s)
	if err != nil {
		return err
	}
	for _, part := range parts {
		addr, err := netip.ParseAddr(part)
		if err != nil {
			return fmt.Errorf("invalid IP address %q", part)
		}
		*a = append(*a, addr.Unmap())
	}
	return nil
}
