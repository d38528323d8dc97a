package verbs

import (
	"cmp"
	"errors"
	"fmt"
	"net/netip"
	"path"
	"slices"
	"strings"
	"time"

	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/verbs/ibv"
)

// Provider configures the verbs transport. The zero value uses all suitable devices, and one value
// may be shared by several targets and initiators.
//
// PKey, TrafficClass, ServiceLevel, Timeout and Retry are set on the target, which passes them to
// its clients. An initiator ignores them.
//
// A setting applies only to the link types that its comment names. A port that does not match it is
// not used, and it is an error if no port ever could; see ErrSettings.
type Provider struct {
	// Devices lists the allowed devices as path.Match patterns, such as "mlx5_*". The default is
	// all. A device listed by its exact name is used even if others are much faster.
	Devices []string
	// DenyDevices lists patterns of devices to exclude. It takes precedence over Devices.
	DenyDevices []string
	// Port selects one port, numbered from 1, on every device. Zero selects all active ports.
	Port int
	// GIDIndexes, if set, restricts the GIDs of RoCE ports to these indexes, in order of preference.
	GIDIndexes []int
	// GIDAddresses, if set, restricts RoCE and iWARP ports to these IP addresses.
	GIDAddresses []netip.Addr
	// PreferAddress, if set, is the local IP address to try first when an RDMA port has several. It
	// is typically the address that the node advertises.
	PreferAddress netip.Addr
	// PKey is the partition key of InfiniBand ports, such as 0x8001, ignoring the membership bit.
	// Zero selects the first entry of the port's table.
	PKey uint16
	// MaxMTU limits the negotiated path MTU to 256, 512, 1024, 2048 or 4096 bytes. Zero means no
	// limit.
	MaxMTU int
	// MaxReadDepth limits the negotiated number of concurrent READs per queue pair. Zero means no
	// limit. Low values severely reduce throughput.
	MaxReadDepth int
	// TrafficClass is the traffic class of RoCE packets: the DSCP value times four.
	TrafficClass int
	// ServiceLevel is the InfiniBand service level or RoCE v1 priority, from 0 to 15.
	ServiceLevel int
	// Timeout sets the acknowledgment timeout to 4.096us * 2^Timeout, for values from 1 to 31. The
	// default depends on the link type; see infiniBandTimeout and ethernetTimeout.
	Timeout int
	// Retry is the number of retransmissions, from 1 to 7. The default is 6. Some software devices
	// treat 7 as infinite.
	Retry int

	// CMPort is the TCP port on which iWARP devices listen. Zero selects a free port.
	CMPort int

	// MaxQueuePairs limits a target's queue pairs per device. Each connection needs at most one per
	// port. At the limit, further clients fall back to another transport. The default is 16384.
	MaxQueuePairs int
	// SpinTime is how long a waiter busy-polls before it sleeps, trading CPU for latency. The
	// default is 200us; a negative value disables polling.
	SpinTime time.Duration
	// ReadTimeout is how long READs may make no progress before their queue pair is closed and
	// they move to another rail. The default is 2s, which is less than the time after which the SDK
	// gives up the whole connection.
	ReadTimeout time.Duration
	// AcceptTimeout is how long a client has to connect after Accept. The default is 10s.
	AcceptTimeout time.Duration
	// RescanInterval is the time between checks for devices that have vanished or returned. The default is 1s.
	RescanInterval time.Duration
}

// The defaults of Provider.Timeout.
const (
	// infiniBandTimeout is 4.3s, as in NCCL. InfiniBand is lossless, so a late answer means congestion,
	// which a retransmission would add to. ReadTimeout detects a dead peer.
	infiniBandTimeout = 20
	// ethernetTimeout is 268ms, so that the default retries cover about ReadTimeout. With a higher
	// value a lost packet would cost the rail, and with a lower one a short outage would.
	ethernetTimeout = 16
)

const (
	defaultConnectTimeout = 5 * time.Second
	// queueDepth limits the READs posted to a queue pair at once; longer batches are split. With it,
	// the queues, including control messages, fit in 128 entries.
	queueDepth = 112
	// maxInFlight limits the outstanding batches of a connection.
	maxInFlight = 16384
)

var _ rdma.Provider = Provider{}

// Name implements rdma.Provider.
func (p Provider) Name() string { return "verbs" }

func (p Provider) withDefaults() Provider {
	p.Retry = cmp.Or(p.Retry, 6)
	p.MaxQueuePairs = cmp.Or(p.MaxQueuePairs, 16384)
	p.SpinTime = cmp.Or(p.SpinTime, 200*time.Microsecond)
	p.ReadTimeout = cmp.Or(p.ReadTimeout, 2*time.Second)
	p.AcceptTimeout = cmp.Or(p.AcceptTimeout, 10*time.Second)
	p.RescanInterval = cmp.Or(p.RescanInterval, time.Second)
	return p
}

// fabric returns the settings that a target passes to its clients. p must be valid.
func (p Provider) fabric() fabric {
	return fabric{
		trafficClass: uint8(p.TrafficClass), serviceLevel: uint8(p.ServiceLevel),
		timeout: uint8(p.Timeout), retry: uint8(p.Retry),
	}
}

// forLink returns the settings that apply to a rail of the given link type.
func (f fabric) forLink(link ibv.LinkLayer) fabric {
	if link == ibv.LinkInfiniBand {
		f.trafficClass = 0
		f.timeout = cmp.Or(f.timeout, infiniBandTimeout)
	}
	f.timeout = cmp.Or(f.timeout, ethernetTimeout)
	return f
}

// ErrSettings means that the host has devices, but none of their ports could ever match a setting.
var ErrSettings = errors.New("verbs: no port can match the settings")

// CheckHost returns ErrSettings if NewTarget and NewInitiator would.
func (p Provider) CheckHost() error {
	selects := len(p.Devices) > 0 || p.Port != 0 || p.PKey != 0 || len(p.GIDIndexes) > 0 || len(p.GIDAddresses) > 0
	if !selects {
		return nil // without opening a device
	}
	views, _ := inspectDevices() // a host without the library has no devices
	return p.checkSettings(views)
}

// FieldError describes an invalid Provider field. Callers may replace Field with a flag name.
type FieldError struct {
	Field string
	Got   any
	Want  string // description of the valid values
}

// Error implements error.
func (e *FieldError) Error() string {
	return fmt.Sprintf("verbs: %s is %v: want %s", e.Field, e.Got, e.Want)
}

// Validate checks the settings without accessing any device. It joins one FieldError per problem.
func (p Provider) Validate() error {
	p = p.withDefaults()
	var errs []error
	bad := func(field string, got any, want string) {
		errs = append(errs, &FieldError{Field: field, Got: got, Want: want})
	}
	between := func(field string, got, low, high int) {
		if got < low || got > high {
			bad(field, got, fmt.Sprintf("%d to %d", low, high))
		}
	}
	for _, list := range []struct {
		field    string
		patterns []string
	}{{"Devices", p.Devices}, {"DenyDevices", p.DenyDevices}} {
		for _, pattern := range list.patterns {
			if _, err := path.Match(pattern, ""); err != nil || pattern == "" {
				bad(list.field, fmt.Sprintf("%q", pattern), "device names or patterns such as mlx5_*")
			}
		}
	}
	between("Port", p.Port, 0, 255)
	if len(p.GIDIndexes) > maxGIDChoices {
		bad("GIDIndexes", p.GIDIndexes, fmt.Sprintf("at most %d", maxGIDChoices))
	}
	for i, g := range p.GIDIndexes {
		between("GIDIndexes", g, 0, 4095)
		for _, other := range p.GIDIndexes[:i] {
			if g == other {
				bad("GIDIndexes", p.GIDIndexes, "each index once")
			}
		}
	}
	if p.MaxMTU != 0 && ibv.MTUOf(p.MaxMTU).Bytes() != p.MaxMTU {
		bad("MaxMTU", p.MaxMTU, "0 (no cap), 256, 512, 1024, 2048 or 4096")
	}
	between("MaxReadDepth", p.MaxReadDepth, 0, 255)
	between("TrafficClass", p.TrafficClass, 0, 255)
	between("ServiceLevel", p.ServiceLevel, 0, 15)
	if p.Timeout != 0 {
		between("Timeout", p.Timeout, 1, 31)
	}
	between("Retry", p.Retry, 1, 7)
	between("CMPort", p.CMPort, 0, 65535)
	between("MaxQueuePairs", p.MaxQueuePairs, 1, 1<<20)
	for _, d := range []struct {
		field string
		got   time.Duration
	}{{"ReadTimeout", p.ReadTimeout}, {"AcceptTimeout", p.AcceptTimeout}, {"RescanInterval", p.RescanInterval}} {
		if d.got < time.Millisecond {
			bad(d.field, d.got, "at least 1ms")
		}
	}
	return errors.Join(errs...)
}

// allows reports whether Devices and DenyDevices permit a device and, if not, why.
func (p Provider) allows(device string) (ok bool, why string) {
	for _, pattern := range p.DenyDevices {
		if m, _ := path.Match(pattern, device); m {
			return false, fmt.Sprintf("denied by %q", pattern)
		}
	}
	if len(p.Devices) == 0 {
		return true, ""
	}
	for _, pattern := range p.Devices {
		if m, _ := path.Match(pattern, device); m {
			return true, ""
		}
	}
	return false, fmt.Sprintf("not in the configured device list (%s)", strings.Join(p.Devices, ", "))
}

// wants reports whether a device should be opened.
func (p Provider) wants(device ibv.DeviceInfo) bool {
	allowed, _ := p.allows(device.Name)
	return allowed && device.Unusable == ""
}

// listsByName reports whether Devices contains the device's exact name.
func (p Provider) listsByName(device string) bool {
	return slices.Contains(p.Devices, device)
}

func unsupported(err error) error { return fmt.Errorf("%w: verbs: %w", rdma.ErrUnsupported, err) }
