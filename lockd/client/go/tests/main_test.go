// Package tests tests the client against real nodes, gateways and databases, on Linux. The
// variables LOCKD and GATEWAY name the programs, which are otherwise taken from the PATH.
package tests

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"
)

// patience bounds every wait for a condition. It is generous, because test machines are busy.
const patience = 2 * time.Minute

// roleVariable makes this program play one of the roles instead of running tests.
const roleVariable = "LOCKD_TEST_ROLE"

var roles = map[string]func(){
	"holder": playHolder, "laptop": playLaptop, "function": playFunction, "late": playLate,
}

// cleanups are run after all tests, for the servers that the tests share.
var cleanups struct {
	sync.Mutex
	list []func()
}

func TestMain(m *testing.M) {
	if play := roles[os.Getenv(roleVariable)]; play != nil {
		play()
		return
	}
	for _, name := range []string{"LOCKD_IDENTITY", "LOCKD_CONFIG", "LOCKD_TRANSPORT"} {
		os.Unsetenv(name)
	}
	m.Run()
	for _, cleanup := range slices.Backward(cleanups.list) {
		cleanup()
	}
}

func atEnd(cleanup func()) {
	cleanups.Lock()
	defer cleanups.Unlock()
	cleanups.list = append(cleanups.list, cleanup)
}

// directory makes a temporary directory with a short path, as Unix sockets need.
func directory() string {
	path := must(os.MkdirTemp("", "lockd-go-"))
	atEnd(func() { os.RemoveAll(path) })
	return path
}

// command prepares a program that ends with this process at the latest.
func command(program string, arguments ...string) *exec.Cmd {
	if program == "lockd" || program == "gateway" {
		program = cmp.Or(os.Getenv(strings.ToUpper(program)), program)
	}
	cmd := exec.Command(program, arguments...)
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	return cmd
}

// role prepares another process of this program.
func role(name string, arguments ...string) *exec.Cmd {
	cmd := command(must(os.Executable()), arguments...)
	cmd.Env = append(os.Environ(), roleVariable+"="+name)
	return cmd
}

// run runs a program to its end and returns its standard output.
func run(cmd *exec.Cmd) string {
	var problems bytes.Buffer
	cmd.Stderr = &problems
	output, err := cmd.Output()
	if err != nil {
		panic(fmt.Sprintf("%v: %v\n%s%s", cmd, err, output, &problems))
	}
	return string(output)
}

// A process is a running program and its output.
type process struct {
	*exec.Cmd
	mu     sync.Mutex
	output bytes.Buffer
	exited chan struct{}
}

// start starts a program, which gets the signal stop after all tests.
func start(cmd *exec.Cmd, stop syscall.Signal) *process {
	p := &process{Cmd: cmd, exited: make(chan struct{})}
	cmd.Stdout, cmd.Stderr = p, p
	check(cmd.Start())
	go func() {
		defer close(p.exited)
		cmd.Wait()
	}()
	atEnd(func() { p.stop(stop) })
	return p
}

func (p *process) stop(signal syscall.Signal) {
	p.Process.Signal(signal)
	<-p.exited
}

func (p *process) Write(data []byte) (int, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.output.Write(data)
}

// await waits until the output matches, and returns the pattern's last group.
func (p *process) await(pattern string) string {
	for deadline := time.Now().Add(patience); ; time.Sleep(10 * time.Millisecond) {
		over := isClosed(p.exited) || time.Now().After(deadline)
		p.mu.Lock()
		output := p.output.String()
		p.mu.Unlock()
		if match := regexp.MustCompile(pattern).FindStringSubmatch(output); match != nil {
			return match[len(match)-1]
		} else if over {
			panic(fmt.Sprintf("%v did not print %q:\n%s", p.Cmd, pattern, output))
		}
	}
}

func isClosed(signal <-chan struct{}) bool {
	select {
	case <-signal:
		return true
	default:
		return false
	}
}

func eventually(t *testing.T, what string, condition func() bool) {
	t.Helper()
	for deadline := time.Now().Add(patience); !condition(); time.Sleep(20 * time.Millisecond) {
		if time.Now().After(deadline) {
			t.Fatal("timed out waiting until", what)
		}
	}
}

func receive[T any](t *testing.T, channel <-chan T) (value T) {
	t.Helper()
	select {
	case value = <-channel:
	case <-time.After(patience):
		t.Fatal("timed out waiting for a channel")
	}
	return value
}

// expect checks that err is each of the targets, or that it is nil if there is none.
func expect(t *testing.T, err error, targets ...error) {
	t.Helper()
	missing := func(target error) bool { return !errors.Is(err, target) }
	if slices.ContainsFunc(targets, missing) || (err != nil && len(targets) == 0) {
		t.Fatalf("got the error %v, want %v", err, targets)
	}
}

func equal[T comparable](t *testing.T, got, want T) {
	t.Helper()
	if got != want {
		t.Fatalf("got %v, want %v", got, want)
	}
}

func contains(t *testing.T, err error, want string) {
	t.Helper()
	if !strings.Contains(fmt.Sprint(err), want) {
		t.Fatalf("got the error %v, want one with %q", err, want)
	}
}

func failure[T any](_ T, err error) error { return err }

func must[T any](value T, err error) T {
	check(err)
	return value
}

func check(err error) {
	if err != nil {
		panic(err)
	}
}
