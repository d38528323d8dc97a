package netns

import (
	"fmt"
	"strings"
)

// flowClasses is the number of token buckets that a host's flows are hashed to. It is prime, because
// Linux prefers even source ports. Many more would take seconds to create.
const flowClasses = 1021

// flowClassifier returns a classic BPF program, in the notation of tc-bpf(8), that maps an Ethernet frame
// with TCP over IPv4 to the class of its flow.
func flowClassifier() string {
	const firstClass = 1<<16 | 1 // 1:1
	program := []string{
		"32 0 0 30",                         // ld [30]: the destination address
		"7 0 0 0",                           // tax
		"32 0 0 34",                         // ld [34]: both ports
		"12 0 0 0",                          // add x
		fmt.Sprint("148 0 0 ", flowClasses), // mod
		fmt.Sprint("4 0 0 ", firstClass),    // add
		"22 0 0 0",                          // ret a
	}
	return fmt.Sprint(len(program), ",", strings.Join(program, ","))
}

// LimitFlows sets the rate of each TCP flow that the host sends over the link, as clouds do. Flows whose
// hashes collide share one limit.
//
// The flows queue on a device of their own as they enter the bridge, so the queues of Limit stay as they are.
// The qdisc fq could do this with one option, but the small kernels of virtual machines often lack it.
func (l *Link) LimitFlows(kilobitsPerSecond int) error {
	device := "flows-" + l.port
	var commands strings.Builder
	if !l.limitsFlows {
		if err := l.bridge.ip("link add %s up txqueuelen 1000 type ifb", device); err != nil {
			return err
		}
		l.limitsFlows = true
		fmt.Fprintf(&commands, `qdisc add dev %[1]s root handle 1: htb
filter add dev %[1]s parent 1: protocol ip bpf bytecode %[2]q
qdisc add dev %[3]s ingress
filter add dev %[3]s ingress protocol ip u32 match ip protocol 6 0xff action mirred egress redirect dev %[1]s
`, device, flowClassifier(), l.port)
	}
	for class := 1; class <= flowClasses; class++ {
		const command = "class replace dev %s parent 1: classid 1:%x htb rate %dkbit burst 4k cburst 4k quantum 1514\n"
		fmt.Fprintf(&commands, command, device, class, kilobitsPerSecond)
	}
	_, err := l.bridge.Run(commands.String(), "tc", "-batch", "-")
	return err
}
