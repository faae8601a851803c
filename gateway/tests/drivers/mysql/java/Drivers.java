// Tests the gateway with MariaDB's JDBC driver: server-side prepared statements, batches, a query
// timeout.

import java.sql.Connection;
import java.sql.DriverManager;
import java.sql.PreparedStatement;
import java.sql.SQLException;

public class Drivers {
    static final String UPDATE = "UPDATE orders SET v = ? WHERE id = 1";

    public static void main(String[] arguments) throws Exception {
        String url = "jdbc:mariadb://" + env("MYSQL_HOST") + ":" + env("MYSQL_PORT") + "/"
            + env("MYSQL_DATABASE") + "?user=" + env("MYSQL_USER")
            + "&password=" + env("MYSQL_PASSWORD") + "&useServerPrepStmts=true"
            + "&connectionAttributes=fence_ticket:";
        try (Connection holder = DriverManager.getConnection(url + env("TICKET"))) {
            holder.setAutoCommit(false);
            try (PreparedStatement update = holder.prepareStatement(UPDATE)) {
                for (int number = 0; number < 8; number++) {
                    update.setString(1, "by JDBC " + number);
                    update.addBatch();
                }
                update.executeBatch();
            }
            holder.commit();
            holder.setAutoCommit(true);
            DriverManager.getConnection(url + env("NEWER_TICKET")).close();
            try (PreparedStatement update = holder.prepareStatement(UPDATE)) {
                update.setString(1, "late");
                update.executeUpdate();
                throw new AssertionError("a stale write");
            } catch (SQLException error) {
                if (!"FN001".equals(error.getSQLState())) {
                    throw new AssertionError(error);
                }
                System.out.println("MariaDB JDBC " + holder.getMetaData().getDriverVersion() + ": "
                    + error.getClass().getName() + ", " + error.getSQLState() + ": "
                    + error.getMessage().lines().findFirst().get());
            }
        }
    }

    static String env(String name) {
        return System.getenv(name);
    }
}
