module lockd.invalid/lockd

go 1.27.0
