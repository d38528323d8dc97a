package hosts

import (
	"slices"
	"time"

	"github.com/kvd-io/kvd/test/framework/netns"
)

// A topology says how the hosts reach the bucket. In all of them, the links between hosts have the
// same rate, because that is as much as the CPUs can fill.
type topology struct {
	name  string // in --topologies
	label string // in the report
	// bucketDivisor is the rate of all links between hosts together, divided by that of the bucket's.
	bucketDivisor int
	// twoNetworks gives each host a separate link to the bucket, with an equal share of the bucket's rate.
	twoNetworks bool
	// flowsPerLink, if set, limits each TCP flow, including those with the bucket, so that it takes this many
	// to fill a host's link.
	flowsPerLink int
}

var topologies = []topology{
	{name: "slow", label: "slow bucket", bucketDivisor: 4},
	{name: "fast", label: "fast bucket", bucketDivisor: 1},
	{name: "two", label: "two networks", bucketDivisor: 4, twoNetworks: true},
	{name: "flows", label: "limited flows", bucketDivisor: 1, flowsPerLink: 16},
}

// streams returns how many concurrent requests for one file surely fill a link, or zero if one does.
func (t topology) streams() int { return 2 * t.flowsPerLink }

func topologyNamed(name string) topology {
	return topologies[slices.IndexFunc(topologies, func(t topology) bool { return t.name == name })]
}

// measuredOn returns the topology whose measurements stand for a system's on the named one. Only kvd has
// a use for a second network. For the others, the slow bucket has the same total rate, and is the better
// case: their hundreds of connections lose so many packets on a slow link that they leave it mostly idle.
func measuredOn(name, system string) string {
	if system != systemKVD && topologyNamed(name).twoNetworks {
		return "slow"
	}
	return name
}

// rates holds the rates of a trial's links, in Mbit/s.
type rates struct {
	bucket   int // of the bucket's link
	first    int // of a host's link to the network with the bucket
	second   int // of its link to the network that has only hosts, or zero if there is none
	flowKbit int // of a TCP flow, in kbit/s, or zero if only the links are limited
}

func (t topology) rates(c config, s scenario) rates {
	rate := c.rate * max(s.rateFactor, 1)
	r := rates{bucket: c.hosts * rate / t.bucketDivisor, first: rate}
	if t.twoNetworks {
		r.first = max(rate/t.bucketDivisor, 1)
		r.second = rate
	}
	if t.flowsPerLink > 0 {
		r.flowKbit = 1000 * rate / t.flowsPerLink
	}
	return r
}

// transferTime returns the time that TCP needs for some bytes on a link of the given Mbit/s.
func transferTime(bytes float64, rate int) time.Duration {
	bytesPerSecond := float64(rate) * 1e6 / 8 * netns.Goodput
	return time.Duration(bytes / bytesPerSecond * float64(time.Second))
}

// A transfer is traffic that kvd cannot avoid, in bytes. It is spread evenly over the hosts.
type transfer struct {
	hosts        float64
	withBucket   float64
	betweenHosts float64
}

// floor returns the least time that the links need for the transfers, one after another.
func (r rates) floor(transfers []transfer) (total time.Duration) {
	for _, t := range transfers {
		least := transferTime(t.withBucket, r.bucket)
		onFirst := t.withBucket
		if r.second > 0 {
			least = max(least, transferTime(t.betweenHosts/t.hosts, r.second))
		} else {
			onFirst += t.betweenHosts
		}
		total += max(least, transferTime(onFirst/t.hosts, r.first))
	}
	return total
}

// The functions below return the transfers of a phase, given the number of hosts and the bytes of the
// dataset, the model or the checkpoint.

func firstEpochTransfers(hosts, size float64) []transfer {
	return []transfer{{hosts: hosts, withBucket: size, betweenHosts: size * (hosts - 1) / hosts}}
}

func laterEpochTransfers(hosts, size float64) []transfer {
	return []transfer{{hosts: hosts, betweenHosts: size * (hosts - 1) / hosts}}
}

func hostLossTransfers(hosts, size float64) []transfer {
	left := hosts - 1
	return []transfer{{hosts: left, withBucket: size / hosts, betweenHosts: size * (left - 1) / left}}
}

func localEpochTransfers(hosts, size float64) []transfer {
	return []transfer{{hosts: hosts, withBucket: size}}
}

func coldModelTransfers(hosts, size float64) []transfer {
	return []transfer{{hosts: hosts, withBucket: size, betweenHosts: size * (hosts - 1)}}
}

func warmModelTransfers(hosts, size float64) []transfer {
	return []transfer{{hosts: hosts, betweenHosts: size * (hosts - 1)}}
}

func saveTransfers(hosts, size float64) []transfer {
	return []transfer{{hosts: hosts, betweenHosts: size}}
}

func remoteSaveTransfers(_, size float64) []transfer {
	return []transfer{{hosts: 1, betweenHosts: size}}
}

// A file's upload begins only once it is saved.
func flushTransfers(hosts, size float64) []transfer {
	return append(saveTransfers(hosts, size), transfer{hosts: hosts, withBucket: size})
}
