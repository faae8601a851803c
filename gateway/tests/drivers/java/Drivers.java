// Tests the gateway with JDBC, alone and with HikariCP: server-side prepared statements, batches,
// COPY, cancelling.

import com.zaxxer.hikari.HikariConfig;
import com.zaxxer.hikari.HikariDataSource;
import java.io.StringReader;
import java.sql.Connection;
import java.sql.DriverManager;
import java.sql.PreparedStatement;
import java.sql.SQLException;
import java.sql.Statement;
import org.postgresql.PGConnection;

public class Drivers {
    static final String PRESENT = "SELECT set_config('fence.ticket', ?, true)";
    static final String UPDATE = "UPDATE orders SET v = ? WHERE id = 1";

    public static void main(String[] arguments) throws Exception {
        String url = "jdbc:postgresql://" + env("PGHOST") + ":" + env("PGPORT") + "/"
            + env("PGDATABASE") + "?user=" + env("PGUSER") + "&password=" + env("PGPASSWORD");
        String withTicket = url + "&options=-cfence.ticket%3D";
        try (Connection connection = DriverManager.getConnection(withTicket + env("TICKET"))) {
            use(connection);
        }
        HikariConfig config = new HikariConfig();
        config.setJdbcUrl(url);
        config.setMaximumPoolSize(1);
        config.setAutoCommit(false);
        try (HikariDataSource pool = new HikariDataSource(config)) {
            for (int number = 0; number < 3; number++) {
                write(pool, "by the pool");
            }
            DriverManager.getConnection(withTicket + env("NEWER_TICKET")).close();
            try {
                write(pool, "late");
                throw new AssertionError("a stale write");
            } catch (SQLException error) {
                expect("FN001", error);
                System.out.println("JDBC " + org.postgresql.util.DriverInfo.DRIVER_VERSION
                    + " with HikariCP: " + error.getClass().getName() + ", "
                    + error.getSQLState() + ": " + error.getMessage().lines().findFirst().get());
            }
        }
    }

    static void use(Connection connection) throws Exception {
        connection.setAutoCommit(false);
        try (PreparedStatement update = connection.prepareStatement(UPDATE)) {
            for (int number = 0; number < 8; number++) { // prepared by the server from the fifth on
                update.setString(1, "by JDBC");
                update.addBatch();
                update.executeBatch();
            }
        }
        connection.unwrap(PGConnection.class).getCopyAPI()
            .copyIn("COPY orders (id, v) FROM STDIN", new StringReader("5000\tcopied\n"));
        connection.commit();
        connection.setAutoCommit(true);
        try (Statement statement = connection.createStatement()) {
            statement.setQueryTimeout(1);
            statement.execute("SELECT pg_sleep(60)");
            throw new AssertionError("no timeout");
        } catch (SQLException error) {
            expect("57014", error);
        }
    }

    static void write(HikariDataSource pool, String value) throws SQLException {
        try (Connection connection = pool.getConnection();
                PreparedStatement present = connection.prepareStatement(PRESENT);
                PreparedStatement update = connection.prepareStatement(UPDATE)) {
            present.setString(1, env("TICKET"));
            present.execute();
            update.setString(1, value);
            update.executeUpdate();
            connection.commit();
        }
    }

    static void expect(String state, SQLException error) {
        if (!state.equals(error.getSQLState())) {
            throw new AssertionError(error);
        }
    }

    static String env(String name) {
        return System.getenv(name);
    }
}
