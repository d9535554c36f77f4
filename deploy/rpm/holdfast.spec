# Packs the tree that deploy/packages/build.py has assembled in the directory `tree`.
# The settings make the result independent of the distribution that builds it, and readable for rpm 4.14 (RHEL 8).
%global __os_install_post %{nil}
%global debug_package %{nil}
%global _build_id_links none
%global _binary_filedigest_algorithm 8
%global home /usr/lib/holdfast
%global units holdfast.target holdfast-page.service holdfast-hub.service holdfast-check.timer

Name: holdfast
Version: %{holdfast_version}
Release: %{holdfast_release}
Summary: Stops PCIe hotplug from removing a device during a reset or recovery
License: Apache-2.0
Group: System/Monitoring
Packager: %{maintainer}
# The libraries are private.
AutoReqProv: no
Requires: glibc >= %{holdfast_glibc}
Requires: libgcc_s.so.1()(64bit)
Requires: systemd >= 239
Requires(post): coreutils, sed, systemd
Requires(pre): findutils, grep
Requires(preun): coreutils, findutils, sed, systemd
Recommends: ca-certificates
Recommends: kmod

%description
Coordinates hotplug, AER, DPC and resets of PCI Express ports: a lease masks
hotplug before a reset and unmasks it after, whichever process dies.

%install
cp -a %{tree}/. %{buildroot}

%pre
# If a selftest or a `--local` hold of a release up to 0.11.0 is killed, its janitor restores the port with a Python that
# this package deletes.
if grep -qsz '^JANITOR_PYTHON=/usr/lib/holdfast/bin/python3' /proc/[0-9]*/environ; then
    echo "Holdfast is running a selftest, or a command with --local. Upgrade when it has finished. Nothing was changed." >&2
    exit 1
fi
# Those releases compiled their bytecode on the host, and listed it for fapolicyd.
if [ -x %{home}/bin/bytecode ]; then
    %{home}/bin/bytecode remove
fi

# No service is started automatically. To start them, run `systemctl enable --now holdfast.target`.
%post
%{home}/systemd-239/link-drop-ins

%preun
if [ "$1" -eq 0 ]; then
    if [ -d /run/systemd/system ]; then
        systemctl stop %{units} holdfast-check.service
        # It returns when all ports are back with the kernel. Once the files are gone, nothing could return them.
        systemctl stop holdfast-ports.service || exit 1
    fi
    systemctl --quiet --no-reload disable %{units} || :
    %{home}/systemd-239/link-drop-ins --remove
fi

%postun
if [ "$1" -eq 0 ] && [ -d /run/systemd/system ]; then
    systemctl daemon-reload || :
fi

# Only now are the files of the previous release gone. Open leases continue through the restart.
%posttrans
[ ! -d %{home}/lib ] || rm -r %{home}/lib # bytecode that a command up to 0.11.0 wrote during the upgrade
if [ -d /run/systemd/system ]; then
    systemctl daemon-reload
    systemctl try-restart holdfast-nats.service 'holdfast@*' holdfast-page.service holdfast-monitor.service \
        holdfast-hub.service || :
    %{home}/bin/report-stopped || :
fi

%files
%dir /etc/holdfast
%config(noreplace) /etc/holdfast/*.conf
%dir /etc/nhc
%dir /etc/nhc/scripts
%config(noreplace) /etc/nhc/scripts/holdfast.nhc
/usr/bin/holdfast*
%{home}
/usr/lib/systemd/system/holdfast*
/usr/libexec/holdfast
/usr/share/holdfast
/usr/share/bash-completion/completions/holdfast
/usr/share/fish/vendor_completions.d/holdfast.fish
/usr/share/zsh/site-functions/_holdfast
%doc /usr/share/doc/holdfast
%doc /usr/share/man/man1/holdfast*
%license /usr/share/licenses/holdfast

%changelog
* %{release_date} %{maintainer} - %{version}-%{release}
- See changelog.gz for the changes.
