// Package wire encodes and decodes the frames of lockd/PROTOCOL.md. It keeps no state.
package wire

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"slices"
)

// MaxPayload is the size limit of a frame's payload, in bytes.
const MaxPayload = 64 << 10

// ErrMalformed reports bytes that are truncated or do not follow the encoding.
var ErrMalformed = errors.New("malformed data")

// ReadFrame reads one frame and returns its payload.
func ReadFrame(stream io.Reader) ([]byte, error) {
	var prefix [4]byte
	if _, err := io.ReadFull(stream, prefix[:]); err != nil {
		return nil, err
	}
	length := binary.LittleEndian.Uint32(prefix[:])
	if length > MaxPayload {
		return nil, fmt.Errorf("%w: a frame of %d bytes is too long", ErrMalformed, length)
	}
	payload := make([]byte, length)
	_, err := io.ReadFull(stream, payload)
	return payload, err
}

// AppendFrame appends a payload and its length prefix to out.
func AppendFrame(out, payload []byte) []byte {
	return append(binary.LittleEndian.AppendUint32(out, uint32(len(payload))), payload...)
}

// A writer builds a payload field by field.
type writer []byte

func (w writer) numbers(numbers ...uint64) writer {
	for _, number := range numbers {
		w = binary.AppendUvarint(w, number)
	}
	return w
}

func (w writer) bool(value bool) writer {
	if value {
		return append(w, 1)
	}
	return append(w, 0)
}

func (w writer) string(text string) writer {
	return append(w.numbers(uint64(len(text))), text...)
}

// A Reader decodes fields in order. After an error it returns zero values, so a caller checks Err
// only once, at the end.
type Reader struct {
	Rest []byte
	Err  error
}

func (r *Reader) fail() {
	r.Rest, r.Err = nil, ErrMalformed
}

// Number reads an unsigned number of at most 64 bits.
func (r *Reader) Number() uint64 {
	number, size := binary.Uvarint(r.Rest)
	if size <= 0 {
		r.fail()
		return 0
	}
	r.Rest = r.Rest[size:]
	return number
}

// Bool reads a boolean, or the marker of an optional value.
func (r *Reader) Bool() bool {
	number := r.Number()
	if number > 1 {
		r.fail()
	}
	return number == 1
}

// Count reads the length of a list. Each item takes at least a byte, which bounds the result.
func (r *Reader) Count() int {
	count := r.Number()
	if count > uint64(len(r.Rest)) {
		r.fail()
		return 0
	}
	return int(count)
}

// Bytes reads a length and that many bytes. The result shares memory with the input.
func (r *Reader) Bytes() []byte {
	return r.take(r.Count())
}

// Text reads a string.
func (r *Reader) Text() string {
	return string(r.Bytes())
}

// Cell reads the id of a cell.
func (r *Reader) Cell() (cell Cell) {
	copy(cell[:], r.take(len(cell)))
	return cell
}

// nonce reads a number of up to 128 bits, and leaves it encoded.
func (r *Reader) nonce() Nonce {
	last := slices.IndexFunc(r.Rest, func(b byte) bool { return b < 0x80 })
	if last < 0 {
		r.fail()
	}
	return Nonce(r.take(last + 1))
}

func (r *Reader) take(size int) []byte {
	if size > len(r.Rest) {
		r.fail()
		return nil
	}
	taken := r.Rest[:size:size]
	r.Rest = r.Rest[size:]
	return taken
}

// optional reads a value that may be absent, and returns the zero value if it is.
func optional[T any](r *Reader, read func() T) (value T) {
	if r.Bool() {
		value = read()
	}
	return value
}
