package lockd;

import java.io.FilterInputStream;
import java.io.IOException;
import java.io.InputStream;
import java.net.Socket;
import java.net.SocketAddress;
import java.util.concurrent.TimeUnit;

/** A socket that tells a silent peer from a handshake that this machine is slow to compute. */
final class WatchedSocket extends Socket {
  private volatile long waitingSince;
  private volatile boolean isWaiting;

  @Override
  public void connect(SocketAddress remote) throws IOException {
    beginWait();
    try {
      super.connect(remote);
    } finally {
      isWaiting = false;
    }
  }

  /** Returns how long the current connect or read has been waiting, or 0 if there is none. */
  long silentMillis() {
    return isWaiting ? TimeUnit.NANOSECONDS.toMillis(System.nanoTime() - waitingSince) : 0;
  }

  @Override
  public InputStream getInputStream() throws IOException {
    return new FilterInputStream(super.getInputStream()) {
      @Override
      public int read(byte[] buffer, int offset, int length) throws IOException {
        beginWait();
        try {
          return super.read(buffer, offset, length);
        } finally {
          isWaiting = false;
        }
      }
    };
  }

  private void beginWait() {
    waitingSince = System.nanoTime();
    isWaiting = true;
  }
}
