package lockd;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.net.ProtocolException;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;

/** Reads the protocol's encoding. Every length is checked against the bytes that are left. */
final class Decoder {
  private static final int NONCE_BYTES_MAX = 19;

  /** Reads one value from a decoder. */
  interface Item<T> {
    T read(Decoder in) throws ProtocolException;
  }

  private final byte[] bytes;
  private int at;

  Decoder(byte[] bytes) {
    this.bytes = bytes;
  }

  /** Reads a number below 2^63, which covers all numbers that a node sends. */
  long number() throws ProtocolException {
    long value = 0;
    for (int shift = 0; shift < 63; shift += 7) {
      byte next = next();
      value |= (next & 0x7fL) << shift;
      if (next >= 0) {
        return value;
      }
    }
    throw malformed();
  }

  /** Reads a tag, an index or a length. */
  int small() throws ProtocolException {
    long value = number();
    if (value > Integer.MAX_VALUE) {
      throw malformed();
    }
    return (int) value;
  }

  boolean bool() throws ProtocolException {
    byte value = next();
    if (value != 0 && value != 1) {
      throw malformed();
    }
    return value == 1;
  }

  /** Returns a nonce in its encoded form, in which it is compared. */
  byte[] nonce() throws ProtocolException {
    int start = at;
    while (next() < 0) {
      if (at - start == NONCE_BYTES_MAX) {
        throw malformed();
      }
    }
    return Arrays.copyOfRange(bytes, start, at);
  }

  String string() throws ProtocolException {
    return new String(bytes(), UTF_8);
  }

  byte[] bytes() throws ProtocolException {
    return raw(small());
  }

  byte[] raw(int length) throws ProtocolException {
    if (length > bytes.length - at) {
      throw malformed();
    }
    at += length;
    return Arrays.copyOfRange(bytes, at - length, at);
  }

  /** Returns null for an absent value. */
  <T> T optional(Item<T> item) throws ProtocolException {
    return bool() ? item.read(this) : null;
  }

  /** Reads a list. Each item takes at least one byte, so the payload bounds the list's size. */
  <T> List<T> list(Item<T> item) throws ProtocolException {
    List<T> items = new ArrayList<>();
    for (int left = small(); left > 0; left--) {
      items.add(item.read(this));
    }
    return items;
  }

  boolean isAtEnd() {
    return at == bytes.length;
  }

  static ProtocolException malformed() {
    return new ProtocolException(
        "the node sent a message that this client cannot decode: report this as a bug in lockd");
  }

  private byte next() throws ProtocolException {
    if (isAtEnd()) {
      throw malformed();
    }
    return bytes[at++];
  }
}
