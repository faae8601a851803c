package lockd;

import java.io.IOException;
import java.io.OutputStream;
import java.sql.SQLException;

/** Fences the writes to a large object's stream, which may have been opened before the lock. */
final class LargeObjectStream extends OutputStream {
  private final Transactions transactions;
  private final OutputStream target;

  LargeObjectStream(Transactions transactions, OutputStream target) {
    this.transactions = transactions;
    this.target = target;
  }

  @Override
  public void write(int value) throws IOException {
    present();
    target.write(value);
  }

  @Override
  public void write(byte[] bytes, int offset, int length) throws IOException {
    present();
    target.write(bytes, offset, length);
  }

  @Override
  public void flush() throws IOException {
    target.flush();
  }

  @Override
  public void close() throws IOException {
    target.close();
  }

  private void present() throws IOException {
    Transaction transaction = transactions.current();
    try {
      transactions.useLargeObject(SqlText.WRITE, () -> null);
    } catch (SQLException e) {
      throw new IOException(e.getMessage(), transactions.reported(e, transaction));
    }
  }
}
