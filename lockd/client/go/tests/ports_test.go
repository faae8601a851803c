// Ports that no other test takes, even while their server is down. As in
// testing/servers/src/ports.rs, a process claims a block with a UDP socket on its first port.

package tests

import (
	"math/rand/v2"
	"net"
	"strconv"
	"sync"
)

const portsStart, portsEnd, blockPorts = 10_100, 15_000, 25

// unusedPorts are the remaining ports of the newest block.
var unusedPorts struct {
	sync.Mutex
	next, end int
}

// freePort returns a port of 127.0.0.1 that is free for TCP and UDP, and never the same one twice.
func freePort() string {
	unusedPorts.Lock()
	defer unusedPorts.Unlock()
	for {
		if unusedPorts.next == unusedPorts.end {
			first := claimBlock()
			unusedPorts.next, unusedPorts.end = first+1, first+blockPorts
		}
		port := strconv.Itoa(unusedPorts.next)
		unusedPorts.next++
		if canBind("127.0.0.1:" + port) {
			return port
		}
	}
}

// claimBlock claims a block until the tests end, and returns its first port.
func claimBlock() int {
	for _, block := range rand.Perm((portsEnd - portsStart) / blockPorts) {
		first := portsStart + block*blockPorts
		if claim, err := net.ListenPacket("udp", "127.0.0.1:"+strconv.Itoa(first)); err == nil {
			atEnd(func() { claim.Close() })
			return first
		}
	}
	panic("the tests' ports are taken: run fewer suites at once")
}

func canBind(address string) bool {
	tcp, err := net.Listen("tcp", address)
	if err != nil {
		return false
	}
	defer tcp.Close()
	udp, err := net.ListenPacket("udp", address)
	return err == nil && udp.Close() == nil
}
